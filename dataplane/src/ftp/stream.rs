//! Reassembles the TCP segments of an FTP control channel and splits them into lines.
//!
//! A line is parsed only if its start is known, because the tail of another line could look like a command.
//! Segments are therefore parsed in sequence order. An out-of-order segment is buffered until the gap is
//! filled, or until the missing data is known to have taken another path: either the receiver has
//! acknowledged it, or it has not arrived within a timeout ([`FtpParser::flush_buffered`]). In the latter two
//! cases, the segment is assumed to start a line.
//!
//! Memory is bounded: one line and a few out-of-order segments per direction.

use super::MAX_LINE_BYTES;
use super::line::{ParsedLine, parse_command, parse_reply};
use arrayvec::ArrayVec;

/// Limits of the out-of-order buffer: bytes per segment, and segments per direction. A full buffer discards
/// the segment with the lowest sequence number.
const MAX_BUFFERED_SEGMENT_BYTES: usize = 160;
const MAX_BUFFERED_SEGMENTS: usize = 3;

/// The sender of data on a control channel.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FtpSide {
    /// Sends commands.
    Client = 0,
    /// Sends replies.
    Server = 1,
}

/// Callback for each data connection announcement. Receives the side that sent the line, the sequence number
/// just past the line, and the parse result.
type DataConnectionAnnouncementCallback<'a> = &'a mut dyn FnMut(FtpSide, u32, ParsedLine);

/// Parser state for both directions of one FTP control channel.
#[derive(Debug, Default)]
pub struct FtpParser {
    streams_by_direction: [ControlStream; 2],
    /// Code of the multi-line reply in progress, if any.
    multiline_reply_code: Option<[u8; 3]>,
}

#[derive(Debug, Default)]
struct ControlStream {
    /// Sequence number of the next byte to parse; `None` while unknown.
    next_seq: Option<u32>,
    partial_line: ArrayVec<u8, MAX_LINE_BYTES>,
    /// True while input is being discarded up to the start of the next line.
    skipping_line: bool,
    out_of_order: ArrayVec<BufferedSegment, MAX_BUFFERED_SEGMENTS>,
}

/// A buffered out-of-order segment.
#[derive(Debug)]
struct BufferedSegment {
    seq: u32,
    bytes: ArrayVec<u8, MAX_BUFFERED_SEGMENT_BYTES>,
    /// True if parsing has already resumed at a later sequence number.
    is_skipped_by_parser: bool,
}

/// Returns true if `a` is at or after `b` in TCP sequence space.
fn seq_ge(a: u32, b: u32) -> bool {
    a.wrapping_sub(b) as i32 >= 0
}

impl BufferedSegment {
    /// Returns the sequence number just past the segment.
    fn end_seq(&self) -> u32 {
        self.seq.wrapping_add(self.bytes.len() as u32)
    }
}

impl ControlStream {
    /// Returns true if a buffered segment ends with a newline just before `seq`, so that a line starts at
    /// `seq`.
    fn has_line_ending_before(&self, seq: u32) -> bool {
        self.out_of_order.iter().any(|buffered| buffered.end_seq() == seq && buffered.bytes.ends_with(b"\n"))
    }
}

impl FtpParser {
    /// Creates a parser. `first_seqs` holds the sequence numbers of the client's and the server's first data
    /// byte, if known.
    pub fn new(first_seqs: [Option<u32>; 2]) -> FtpParser {
        let stream = |next_seq| ControlStream { next_seq, ..ControlStream::default() };
        FtpParser { streams_by_direction: first_seqs.map(stream), multiline_reply_code: None }
    }

    /// Returns true if an out-of-order segment is buffered in either direction.
    pub fn has_buffered_segments(&self) -> bool {
        self.streams_by_direction.iter().any(|stream| !stream.out_of_order.is_empty())
    }

    /// Stops waiting for missing data, which is assumed to have taken another path, and parses all buffered
    /// segments.
    pub fn flush_buffered(&mut self, on_announcement: DataConnectionAnnouncementCallback<'_>) {
        for side in [FtpSide::Client, FtpSide::Server] {
            while let Some(buffered) = self.streams_by_direction[side as usize].out_of_order.first() {
                self.parse_buffered(side, Some(buffered.seq), on_announcement);
            }
        }
    }

    /// Processes a segment sent by `sender`, and calls `on_announcement` for every announcement found.
    /// `acked` holds the highest acknowledgement numbers that the client and the server have sent, if this
    /// node knows them.
    pub fn process_segment(
        &mut self,
        sender: FtpSide,
        seq: u32,
        bytes: &[u8],
        acked: [Option<u32>; 2],
        on_announcement: DataConnectionAnnouncementCallback<'_>,
    ) {
        for side in [FtpSide::Client, FtpSide::Server] {
            let delivered = acked[1 - side as usize];
            if side == sender && !bytes.is_empty() {
                self.parse_or_buffer_segment(side, seq, bytes, delivered, on_announcement);
            }
            self.parse_buffered(side, delivered, on_announcement);
        }
    }

    fn parse_or_buffer_segment(
        &mut self,
        side: FtpSide,
        seq: u32,
        bytes: &[u8],
        delivered: Option<u32>,
        on_announcement: DataConnectionAnnouncementCallback<'_>,
    ) {
        let stream = &mut self.streams_by_direction[side as usize];
        if let Some(next_seq) = stream.next_seq.filter(|next_seq| seq_ge(*next_seq, seq)) {
            // Skip any retransmitted bytes at the start of the segment.
            if let Some(new_bytes) = bytes.get(next_seq.wrapping_sub(seq) as usize..) {
                self.parse_bytes(side, new_bytes, on_announcement);
            }
        } else if delivered.is_some_and(|delivered| seq_ge(delivered, seq))
            || stream.has_line_ending_before(seq)
        {
            self.resume_at(side, seq, true);
            self.parse_bytes(side, bytes, on_announcement);
        } else {
            self.buffer_segment(side, seq, bytes);
        }
    }

    /// Resumes parsing at `seq` and discards any partial line. If `at_line_start` is false, input is skipped
    /// up to the next line.
    fn resume_at(&mut self, side: FtpSide, seq: u32, at_line_start: bool) {
        let stream = &mut self.streams_by_direction[side as usize];
        (stream.next_seq, stream.skipping_line) = (Some(seq), !at_line_start);
        stream.partial_line.clear();
        stream
            .out_of_order
            .iter_mut()
            .for_each(|buffered| buffered.is_skipped_by_parser |= !seq_ge(buffered.seq, seq));
        if side == FtpSide::Server {
            self.multiline_reply_code = None;
        }
    }

    /// Buffers an out-of-order segment. A segment that is too long to buffer is skipped, and parsing resumes
    /// at its end.
    fn buffer_segment(&mut self, side: FtpSide, seq: u32, bytes: &[u8]) {
        let out_of_order = &mut self.streams_by_direction[side as usize].out_of_order;
        if out_of_order.iter().any(|existing| existing.seq == seq) {
            return;
        }
        let Ok(copy) = ArrayVec::try_from(bytes) else {
            return self.resume_at(side, seq.wrapping_add(bytes.len() as u32), bytes.ends_with(b"\n"));
        };
        if out_of_order.is_full() {
            out_of_order.remove(0);
        }
        let index =
            out_of_order.iter().position(|existing| !seq_ge(seq, existing.seq)).unwrap_or(out_of_order.len());
        out_of_order.insert(index, BufferedSegment { seq, bytes: copy, is_skipped_by_parser: false });
        // Merge adjacent segments that continue the same line.
        for at in (1..out_of_order.len()).rev() {
            let [previous, segment] = [&out_of_order[at - 1], &out_of_order[at]];
            let continues_line = previous.end_seq() == segment.seq && !previous.bytes.ends_with(b"\n");
            if continues_line && previous.bytes.len() + segment.bytes.len() <= MAX_BUFFERED_SEGMENT_BYTES {
                let segment = out_of_order.remove(at);
                out_of_order[at - 1].bytes.extend(segment.bytes);
            }
        }
    }

    /// Parses the buffered segments whose preceding data has now been parsed here, or has reached the
    /// receiver by another path. `delivered` is the receiver's highest acknowledgement number.
    fn parse_buffered(
        &mut self,
        side: FtpSide,
        delivered: Option<u32>,
        on_announcement: DataConnectionAnnouncementCallback<'_>,
    ) {
        loop {
            let stream = &mut self.streams_by_direction[side as usize];
            let next_seq = stream.next_seq;
            let is_next = |buffered: &BufferedSegment| {
                !buffered.is_skipped_by_parser
                    && next_seq.is_some_and(|next_seq| seq_ge(next_seq, buffered.seq))
            };
            let is_delivered = |buffered: &BufferedSegment| {
                delivered.is_some_and(|delivered| seq_ge(delivered, buffered.seq))
            };
            let ready_index =
                stream.out_of_order.iter().position(|buffered| is_next(buffered) || is_delivered(buffered));
            let Some(buffered) = ready_index.map(|at| stream.out_of_order.remove(at)) else { return };
            if is_next(&buffered) {
                let already_parsed = next_seq.unwrap_or_default().wrapping_sub(buffered.seq);
                self.parse_bytes(
                    side,
                    buffered.bytes.get(already_parsed as usize..).unwrap_or_default(),
                    on_announcement,
                );
            } else if buffered.is_skipped_by_parser {
                // Later data has already been parsed. Parse this segment separately, then restore the parser
                // state.
                let saved_state = (
                    std::mem::take(&mut self.streams_by_direction[side as usize]),
                    self.multiline_reply_code,
                );
                self.resume_at(side, buffered.seq, true);
                self.parse_bytes(side, &buffered.bytes, on_announcement);
                (self.streams_by_direction[side as usize], self.multiline_reply_code) = saved_state;
            } else {
                self.resume_at(side, buffered.seq, true);
                self.parse_bytes(side, &buffered.bytes, on_announcement);
            }
        }
    }

    /// Parses in-order bytes, and calls `on_announcement` for every complete line that is an announcement,
    /// valid or malformed.
    fn parse_bytes(
        &mut self,
        side: FtpSide,
        bytes: &[u8],
        on_announcement: DataConnectionAnnouncementCallback<'_>,
    ) {
        let FtpParser { streams_by_direction, multiline_reply_code } = self;
        let stream = &mut streams_by_direction[side as usize];
        for chunk in bytes.split_inclusive(|byte| *byte == b'\n') {
            let end_seq = stream.next_seq.unwrap_or_default().wrapping_add(chunk.len() as u32);
            stream.next_seq = Some(end_seq);
            let text = chunk.strip_suffix(b"\n");
            stream.skipping_line |= stream.partial_line.try_extend_from_slice(text.unwrap_or(chunk)).is_err();
            if text.is_none() {
                continue;
            }
            if !std::mem::take(&mut stream.skipping_line) {
                let line = stream.partial_line.strip_suffix(b"\r").unwrap_or(&stream.partial_line);
                let parsed = match side {
                    FtpSide::Client => parse_command(line),
                    FtpSide::Server if track_reply_and_detect_end(multiline_reply_code, line) => {
                        parse_reply(line)
                    }
                    FtpSide::Server => ParsedLine::Unrelated,
                };
                if parsed != ParsedLine::Unrelated {
                    on_announcement(side, end_seq, parsed);
                }
            }
            stream.partial_line.clear();
        }
    }
}

/// Returns true if `line` is the last line of its reply, and updates `multiline_code`, the code of the
/// multi-line reply in progress.
///
/// A multi-line reply starts with `123-text` and ends with `123 text` (RFC 959 section 4.2). The lines in
/// between are free text even if they look like replies. For example, they may list file names that an
/// attacker chose.
fn track_reply_and_detect_end(multiline_code: &mut Option<[u8; 3]>, line: &[u8]) -> bool {
    let code = line.first_chunk::<3>().copied().filter(|code| code.iter().all(u8::is_ascii_digit));
    let is_continuation = line.get(3) == Some(&b'-');
    match *multiline_code {
        None if is_continuation => *multiline_code = code,
        Some(_) if code == *multiline_code && !is_continuation => *multiline_code = None,
        _ => {}
    }
    multiline_code.is_none()
}

#[cfg(test)]
mod tests {
    use super::super::AnnouncedDataEndpoint;
    use super::*;

    const PORT_COMMAND: &[u8] = b"PORT 10,0,0,1,195,80\r\n";
    const PASV_REPLY: &[u8] = b"227 Entering Passive Mode (10,0,0,2,195,81).\r\n";

    /// Test harness for a channel that is seen from its start. The client's data starts at sequence number
    /// 1000, and the server's at 5000.
    struct ParserHarness {
        parser: FtpParser,
        acked: [Option<u32>; 2],
        /// Announcements so far: the port, and the sequence number just past the line.
        announcements: Vec<(u16, u32)>,
        malformed_count: u32,
    }

    impl ParserHarness {
        fn new() -> ParserHarness {
            ParserHarness {
                parser: FtpParser::default(),
                acked: [Some(5000), Some(1000)],
                announcements: Vec::new(),
                malformed_count: 0,
            }
        }

        fn process_segment(&mut self, side: FtpSide, seq: u32, bytes: &[u8]) -> &mut ParserHarness {
            let (announcements, malformed_count) = (&mut self.announcements, &mut self.malformed_count);
            self.parser.process_segment(
                side,
                seq,
                bytes,
                self.acked,
                &mut |_, end_seq, parsed| match parsed {
                    ParsedLine::Announcement(AnnouncedDataEndpoint { port, .. }) => {
                        announcements.push((port, end_seq))
                    }
                    _ => *malformed_count += 1,
                },
            );
            self
        }

        fn flush_buffered(&mut self) -> &mut ParserHarness {
            assert!(self.parser.has_buffered_segments() || !self.announcements.is_empty());
            let announcements = &mut self.announcements;
            self.parser.flush_buffered(&mut |_, end_seq, parsed| {
                if let ParsedLine::Announcement(AnnouncedDataEndpoint { port, .. }) = parsed {
                    announcements.push((port, end_seq));
                }
            });
            assert!(!self.parser.has_buffered_segments());
            self
        }

        fn client_sends(&mut self, seq: u32, bytes: &[u8]) -> &mut ParserHarness {
            self.process_segment(FtpSide::Client, seq, bytes)
        }

        fn server_sends(&mut self, seq: u32, bytes: &[u8]) -> &mut ParserHarness {
            self.process_segment(FtpSide::Server, seq, bytes)
        }
    }

    /// Fails if a line is parsed before it is complete, or is not reassembled from its segments.
    #[test]
    fn lines_are_reassembled_across_segments() {
        for split_at in 1..PORT_COMMAND.len() {
            let mut harness = ParserHarness::new();
            harness.client_sends(1000, &PORT_COMMAND[..split_at]);
            assert_eq!(harness.announcements, [], "{split_at}");
            harness.client_sends(1000 + split_at as u32, &PORT_COMMAND[split_at..]);
            assert_eq!(harness.announcements, [(50_000, 1022)], "{split_at}");
        }
        let mut harness = ParserHarness::new();
        let segment =
            [b"TYPE I\n", PORT_COMMAND, b"RETR a\r\nEPRT |1|10.0.0.1|2000|\n", &PORT_COMMAND[..9]].concat();
        assert_eq!(harness.client_sends(1000, &segment).announcements, [(50_000, 1029), (2000, 1060)]);
    }

    /// Fails if retransmitted data is parsed twice, or if new bytes that follow it in the same segment are
    /// lost.
    #[test]
    fn retransmitted_data_is_parsed_once() {
        let mut harness = ParserHarness::new();
        harness
            .client_sends(1000, PORT_COMMAND)
            .client_sends(1000, PORT_COMMAND)
            .client_sends(1010, &PORT_COMMAND[10..]);
        assert_eq!(harness.announcements, [(50_000, 1022)]);
        let both = [PORT_COMMAND, b"PORT 10,0,0,1,195,82\r\n"].concat();
        assert_eq!(harness.client_sends(1000, &both).announcements, [(50_000, 1022), (50_002, 1044)]);
    }

    /// Fails if the tail of a line is parsed as a separate line because it arrived before the start of the
    /// line.
    #[test]
    fn out_of_order_segment_waits_for_gap() {
        let mut harness = ParserHarness::new();
        harness.client_sends(1005, PORT_COMMAND);
        assert_eq!(harness.announcements, []);
        harness.client_sends(1000, b"STOR ");
        assert_eq!((&harness.announcements[..], harness.malformed_count), (&[][..], 0));
        // A complete line that arrives out of order is parsed once the gap is filled.
        let mut harness = ParserHarness::new();
        harness.client_sends(1008, PORT_COMMAND);
        assert_eq!(harness.announcements, []);
        assert_eq!(harness.client_sends(1000, b"TYPE I\r\n").announcements, [(50_000, 1030)]);
    }

    /// Fails if a node that takes over or regains a connection never resumes parsing, or assumes without
    /// evidence that a segment starts a line.
    #[test]
    fn acknowledged_gap_is_skipped() {
        let mut harness = ParserHarness::new();
        harness.client_sends(1000, b"USER a\r\n");
        // 500 bytes in each direction passed through another node. The client has acknowledged the server's
        // bytes.
        harness.acked = [Some(5500), Some(1008)];
        assert_eq!(harness.server_sends(5500, PASV_REPLY).announcements, [(50_001, 5546)]);
        // This node does not know that the server received the client's bytes until the server's reply
        // acknowledges them.
        harness.client_sends(1500, PORT_COMMAND);
        assert_eq!(harness.announcements.len(), 1);
        harness.acked[1] = Some(1522);
        assert_eq!(harness.server_sends(5546, b"200 ok\r\n").announcements, [(50_001, 5546), (50_000, 1522)]);
    }

    /// Fails if a line is lost because earlier lines took another path. Data connections would then fail
    /// whenever packets are spread across nodes.
    #[test]
    fn flush_parses_buffered_segments() {
        let mut harness = ParserHarness::new();
        harness.acked = [None, None];
        // Each segment follows a gap, left by replies that other nodes forwarded.
        harness
            .server_sends(5100, b"331 who\r\n")
            .server_sends(5200, PASV_REPLY)
            .server_sends(5300, b"150 here it comes\r\n");
        assert_eq!(harness.announcements, []);
        assert_eq!(harness.flush_buffered().announcements, [(50_001, 5246)]);
        assert_eq!(
            harness.flush_buffered().server_sends(5200, PASV_REPLY).announcements.len(),
            1,
            "it counts once"
        );
        // A segment that directly follows a buffered line is parsed at once, and the buffered line is not
        // lost.
        let mut harness = ParserHarness::new();
        harness.acked = [None, None];
        harness.client_sends(1100, PORT_COMMAND).client_sends(1122, b"RETR a\r\n");
        assert_eq!(harness.announcements, []);
        assert_eq!(harness.flush_buffered().announcements, [(50_000, 1122)]);
        assert_eq!(harness.client_sends(1130, PORT_COMMAND).announcements, [(50_000, 1122), (50_000, 1152)]);
        // A line split into two segments, in either order, followed by the next line.
        for order in [[0, 1], [1, 0]] {
            let pieces = [(5200, &PASV_REPLY[..36]), (5236, &PASV_REPLY[36..])];
            let mut harness = ParserHarness::new();
            harness.acked = [None, None];
            order.iter().for_each(|n| _ = harness.server_sends(pieces[*n].0, pieces[*n].1));
            harness.server_sends(5246, b"150 here it comes\r\n");
            assert_eq!(harness.flush_buffered().announcements, [(50_001, 5246)], "{order:?}");
        }
    }

    /// Fails if a node that sees a channel from its first byte waits for acknowledgements. A node that sees
    /// only one direction would then miss announcements.
    #[test]
    fn first_byte_starts_a_line() {
        let mut harness = ParserHarness::new();
        (harness.parser, harness.acked) = (FtpParser::new([Some(1000), Some(5000)]), [None, None]);
        assert_eq!(
            harness.server_sends(5000, PASV_REPLY).client_sends(1000, PORT_COMMAND).announcements,
            [(50_001, 5046), (50_000, 1022)]
        );
    }

    /// Fails if a node that sees only one direction, and no acknowledgements, never synchronizes with the
    /// stream.
    #[test]
    fn single_direction_synchronizes_on_second_segment() {
        let mut harness = ParserHarness::new();
        harness.acked = [None, None];
        harness
            .server_sends(5000, b"220 hello\r\n")
            .server_sends(5011, b"331 who\r\n")
            .server_sends(5020, PASV_REPLY);
        assert_eq!(harness.announcements, [(50_001, 5066)]);
        // After a gap in the middle of a line, the parser waits for the next line.
        let mut harness = ParserHarness::new();
        harness.acked = [None, None];
        harness
            .client_sends(1000, b"TYPE I\r\n")
            .client_sends(1100, b"STOR ")
            .client_sends(1105, PORT_COMMAND);
        assert_eq!(harness.announcements, []);
        assert_eq!(harness.client_sends(1127, PORT_COMMAND).announcements, [(50_000, 1149)]);
    }

    /// Fails if text inside a multi-line reply is treated as an announcement. Anyone who can name a file
    /// could then open a port.
    #[test]
    fn only_last_reply_line_is_parsed() {
        let mut harness = ParserHarness::new();
        let listing = [b"213-Status follows:\r\n", PASV_REPLY, b"227-\r\n213-x\r\n213 End\r\n"].concat();
        harness.server_sends(5000, &listing);
        assert_eq!(harness.announcements, []);
        let at = 5000 + listing.len() as u32;
        let multiline_reply = [b"227-Passive (10,0,0,2,1,1)\r\n more\r\n", PASV_REPLY].concat();
        assert_eq!(
            harness.server_sends(at, &multiline_reply).announcements,
            [(50_001, at + multiline_reply.len() as u32)]
        );
    }

    /// Fails if an overlong line overflows the line buffer, or causes the next line to be lost.
    #[test]
    fn overlong_lines_are_skipped() {
        let mut harness = ParserHarness::new();
        let long = [PORT_COMMAND.trim_ascii_end(), &[b' '; 5000], b"\r\n", PORT_COMMAND].concat();
        for (i, chunk) in long.chunks(1400).enumerate() {
            harness.client_sends(1000 + 1400 * i as u32, chunk);
        }
        assert_eq!(harness.announcements, [(50_000, 1000 + long.len() as u32)]);
        // An out-of-order segment that is too long to buffer.
        let mut harness = ParserHarness::new();
        harness.client_sends(1100, &long[..5022]).client_sends(6122, PORT_COMMAND);
        assert_eq!(harness.announcements, [(50_000, 6144)]);
    }

    /// Fails if sequence number comparisons break at wraparound.
    #[test]
    fn sequence_numbers_wrap() {
        let mut harness = ParserHarness::new();
        let first = u32::MAX - 9;
        harness.acked[1] = Some(first);
        harness
            .client_sends(first, &PORT_COMMAND[..15])
            .client_sends(first.wrapping_add(15), &PORT_COMMAND[15..]);
        assert_eq!(harness.announcements, [(50_000, 12)]);
    }

    /// Fails if random segments in random order cause a panic, or yield more announcements than were sent.
    #[test]
    fn random_segments_do_not_panic() {
        let mut rng = tidegate_test_support::SeededRng::new(1);
        let mut random_below = |end: u64| rng.below(end);
        let text = [PORT_COMMAND, b"\xff\xf4\r\n\n\r", PASV_REPLY, b"227-\n229 (|||9999|)\r\n", b"EPRT |2|"]
            .concat();
        let mut harness = ParserHarness::new();
        for _ in 0..50_000 {
            let from = random_below(text.len() as u64) as usize;
            let to = from + random_below((text.len() - from) as u64 + 1) as usize;
            let side = if random_below(2) == 0 { FtpSide::Client } else { FtpSide::Server };
            harness.acked = [0, 1].map(|_| (random_below(3) > 0).then(|| random_below(4000) as u32));
            harness.process_segment(side, random_below(4000) as u32, &text[from..to]);
        }
        assert!(harness.announcements.len() < 50_000);
    }
}
