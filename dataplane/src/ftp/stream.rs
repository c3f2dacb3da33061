//! Reassembles the TCP segments of an FTP control channel and splits them into lines.
//!
//! A line is parsed only if its start is known, because the tail of another line could look like a command.
//! Segments are therefore parsed in sequence order. An out-of-order segment is buffered until the gap is
//! filled, or until the missing data is known to have taken another path: either the receiver has
//! acknowledged it, or it has not arrived within a timeout ([`FtpTalk::go_on`]). In the latter two cases, the
//! segment is assumed to start a line.
//!
//! Memory is bounded: one line and a few out-of-order segments per direction.

use super::LINE_MAX;
use super::line::{Said, command, reply};
use arrayvec::ArrayVec;

/// Limits of the out-of-order buffer: bytes per segment, and segments per direction. A full buffer discards
/// the segment with the lowest sequence number.
const EARLY_BYTES_MAX: usize = 160;
const EARLY_MAX: usize = 3;

/// The sender of data on a control channel.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Speaker {
    /// Sends commands.
    Client = 0,
    /// Sends replies.
    Server = 1,
}

/// Callback for each data connection announcement. Receives the side that sent the line, the sequence number
/// just past the line, and the parse result.
type Each<'a> = &'a mut dyn FnMut(Speaker, u32, Said);

/// Parser state for both directions of one FTP control channel.
#[derive(Debug, Default)]
pub struct FtpTalk {
    streams: [ControlChannel; 2],
    /// Code of the multi-line reply in progress, if any.
    inside: Option<[u8; 3]>,
}

#[derive(Debug, Default)]
struct ControlChannel {
    /// Sequence number of the next byte to parse; `None` while unknown.
    next: Option<u32>,
    line: ArrayVec<u8, LINE_MAX>,
    /// True while input is being discarded up to the start of the next line.
    skips: bool,
    early: ArrayVec<EarlySegment, EARLY_MAX>,
}

/// A buffered out-of-order segment.
#[derive(Debug)]
struct EarlySegment {
    seq: u32,
    bytes: ArrayVec<u8, EARLY_BYTES_MAX>,
    /// True if parsing has already resumed at a later sequence number.
    is_passed: bool,
}

/// Returns true if `a` is at or after `b` in TCP sequence space.
fn has_reached(a: u32, b: u32) -> bool {
    a.wrapping_sub(b) as i32 >= 0
}

impl EarlySegment {
    /// Returns the sequence number just past the segment.
    fn end(&self) -> u32 {
        self.seq.wrapping_add(self.bytes.len() as u32)
    }
}

impl ControlChannel {
    /// Returns true if a buffered segment ends with a newline just before `seq`, so that a line starts at
    /// `seq`.
    fn has_line_before(&self, seq: u32) -> bool {
        self.early.iter().any(|early| early.end() == seq && early.bytes.ends_with(b"\n"))
    }
}

impl FtpTalk {
    /// Creates a parser. `firsts` holds the sequence numbers of the client's and the server's first data
    /// byte, if known.
    pub fn new(firsts: [Option<u32>; 2]) -> FtpTalk {
        let stream = |next| ControlChannel { next, ..ControlChannel::default() };
        FtpTalk { streams: firsts.map(stream), inside: None }
    }

    /// Returns true if an out-of-order segment is buffered in either direction.
    pub fn waits(&self) -> bool {
        self.streams.iter().any(|stream| !stream.early.is_empty())
    }

    /// Stops waiting for missing data, which is assumed to have taken another path, and parses all buffered
    /// segments.
    pub fn go_on(&mut self, each: Each<'_>) {
        for of in [Speaker::Client, Speaker::Server] {
            while let Some(early) = self.streams[of as usize].early.first() {
                self.read_early(of, Some(early.seq), each);
            }
        }
    }

    /// Processes a segment sent by `wing`, and calls `each` for every announcement found. `acked` holds the
    /// highest acknowledgement numbers that the client and the server have sent, if this node knows them.
    pub fn take(&mut self, wing: Speaker, seq: u32, bytes: &[u8], acked: [Option<u32>; 2], each: Each<'_>) {
        for of in [Speaker::Client, Speaker::Server] {
            let delivered = acked[1 - of as usize];
            if of == wing && !bytes.is_empty() {
                self.read_in_order(of, seq, bytes, delivered, each);
            }
            self.read_early(of, delivered, each);
        }
    }

    fn read_in_order(
        &mut self,
        wing: Speaker,
        seq: u32,
        bytes: &[u8],
        delivered: Option<u32>,
        each: Each<'_>,
    ) {
        let stream = &mut self.streams[wing as usize];
        if let Some(next) = stream.next.filter(|next| has_reached(*next, seq)) {
            // Skip any retransmitted bytes at the start of the segment.
            if let Some(new) = bytes.get(next.wrapping_sub(seq) as usize..) {
                self.read(wing, new, each);
            }
        } else if delivered.is_some_and(|delivered| has_reached(delivered, seq))
            || stream.has_line_before(seq)
        {
            self.begin(wing, seq, true);
            self.read(wing, bytes, each);
        } else {
            self.keep(wing, seq, bytes);
        }
    }

    /// Resumes parsing at `seq` and discards any partial line. If `at_line` is false, input is skipped up to
    /// the next line.
    fn begin(&mut self, wing: Speaker, seq: u32, at_line: bool) {
        let stream = &mut self.streams[wing as usize];
        (stream.next, stream.skips) = (Some(seq), !at_line);
        stream.line.clear();
        stream.early.iter_mut().for_each(|early| early.is_passed |= !has_reached(early.seq, seq));
        if wing == Speaker::Server {
            self.inside = None;
        }
    }

    /// Buffers an out-of-order segment. A segment that is too long to buffer is skipped, and parsing resumes
    /// at its end.
    fn keep(&mut self, wing: Speaker, seq: u32, bytes: &[u8]) {
        let early = &mut self.streams[wing as usize].early;
        if early.iter().any(|kept| kept.seq == seq) {
            return;
        }
        let Ok(copy) = ArrayVec::try_from(bytes) else {
            return self.begin(wing, seq.wrapping_add(bytes.len() as u32), bytes.ends_with(b"\n"));
        };
        if early.is_full() {
            early.remove(0);
        }
        let place = early.iter().position(|kept| !has_reached(seq, kept.seq)).unwrap_or(early.len());
        early.insert(place, EarlySegment { seq, bytes: copy, is_passed: false });
        // Merge adjacent segments that continue the same line.
        for at in (1..early.len()).rev() {
            let [before, piece] = [&early[at - 1], &early[at]];
            let goes_on = before.end() == piece.seq && !before.bytes.ends_with(b"\n");
            if goes_on && before.bytes.len() + piece.bytes.len() <= EARLY_BYTES_MAX {
                let piece = early.remove(at);
                early[at - 1].bytes.extend(piece.bytes);
            }
        }
    }

    /// Parses the buffered segments whose preceding data has now been parsed here, or has reached the
    /// receiver by another path. `delivered` is the receiver's highest acknowledgement number.
    fn read_early(&mut self, wing: Speaker, delivered: Option<u32>, each: Each<'_>) {
        loop {
            let stream = &mut self.streams[wing as usize];
            let next = stream.next;
            let is_next = |early: &EarlySegment| {
                !early.is_passed && next.is_some_and(|next| has_reached(next, early.seq))
            };
            let is_delivered =
                |early: &EarlySegment| delivered.is_some_and(|delivered| has_reached(delivered, early.seq));
            let due = stream.early.iter().position(|early| is_next(early) || is_delivered(early));
            let Some(early) = due.map(|at| stream.early.remove(at)) else { return };
            if is_next(&early) {
                let read = next.unwrap_or_default().wrapping_sub(early.seq);
                self.read(wing, early.bytes.get(read as usize..).unwrap_or_default(), each);
            } else if early.is_passed {
                // Later data has already been parsed. Parse this segment separately, then restore the parser
                // state.
                let place = (std::mem::take(&mut self.streams[wing as usize]), self.inside);
                self.begin(wing, early.seq, true);
                self.read(wing, &early.bytes, each);
                (self.streams[wing as usize], self.inside) = place;
            } else {
                self.begin(wing, early.seq, true);
                self.read(wing, &early.bytes, each);
            }
        }
    }

    /// Parses in-order bytes, and calls `each` for every complete line that is an announcement, valid or
    /// malformed.
    fn read(&mut self, wing: Speaker, bytes: &[u8], each: Each<'_>) {
        let FtpTalk { streams, inside } = self;
        let stream = &mut streams[wing as usize];
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            let behind = stream.next.unwrap_or_default().wrapping_add(piece.len() as u32);
            stream.next = Some(behind);
            let text = piece.strip_suffix(b"\n");
            stream.skips |= stream.line.try_extend_from_slice(text.unwrap_or(piece)).is_err();
            if text.is_none() {
                continue;
            }
            if !std::mem::take(&mut stream.skips) {
                let line = stream.line.strip_suffix(b"\r").unwrap_or(&stream.line);
                let said = match wing {
                    Speaker::Client => command(line),
                    Speaker::Server if is_last(inside, line) => reply(line),
                    Speaker::Server => Said::Nothing,
                };
                if said != Said::Nothing {
                    each(wing, behind, said);
                }
            }
            stream.line.clear();
        }
    }
}

/// Returns true if `line` is the last line of its reply, and updates `inside`, the code of the multi-line
/// reply in progress.
///
/// A multi-line reply starts with `123-text` and ends with `123 text` (RFC 959 section 4.2). The lines in
/// between are free text even if they look like replies. For example, they may list file names that an
/// attacker chose.
fn is_last(inside: &mut Option<[u8; 3]>, line: &[u8]) -> bool {
    let code = line.first_chunk::<3>().copied().filter(|code| code.iter().all(u8::is_ascii_digit));
    let goes_on = line.get(3) == Some(&b'-');
    match *inside {
        None if goes_on => *inside = code,
        Some(_) if code == *inside && !goes_on => *inside = None,
        _ => {}
    }
    inside.is_none()
}

#[cfg(test)]
mod tests {
    use super::super::Announcement;
    use super::*;

    const PORT: &[u8] = b"PORT 10,0,0,1,195,80\r\n";
    const PASV: &[u8] = b"227 Entering Passive Mode (10,0,0,2,195,81).\r\n";

    /// Test harness for a channel that is seen from its start. The client's data starts at sequence number
    /// 1000, and the server's at 5000.
    struct ChannelReader {
        talk: FtpTalk,
        acked: [Option<u32>; 2],
        /// Announcements so far: the port, and the sequence number just past the line.
        heard: Vec<(u16, u32)>,
        unclear: u32,
    }

    impl ChannelReader {
        fn new() -> ChannelReader {
            ChannelReader {
                talk: FtpTalk::default(),
                acked: [Some(5000), Some(1000)],
                heard: Vec::new(),
                unclear: 0,
            }
        }

        fn take(&mut self, wing: Speaker, seq: u32, bytes: &[u8]) -> &mut ChannelReader {
            let (heard, unclear) = (&mut self.heard, &mut self.unclear);
            self.talk.take(wing, seq, bytes, self.acked, &mut |_, behind, said| match said {
                Said::Announces(Announcement { port, .. }) => heard.push((port, behind)),
                _ => *unclear += 1,
            });
            self
        }

        fn go_on(&mut self) -> &mut ChannelReader {
            assert!(self.talk.waits() || !self.heard.is_empty());
            let heard = &mut self.heard;
            self.talk.go_on(&mut |_, behind, said| {
                if let Said::Announces(Announcement { port, .. }) = said {
                    heard.push((port, behind));
                }
            });
            assert!(!self.talk.waits());
            self
        }

        fn client(&mut self, seq: u32, bytes: &[u8]) -> &mut ChannelReader {
            self.take(Speaker::Client, seq, bytes)
        }

        fn server(&mut self, seq: u32, bytes: &[u8]) -> &mut ChannelReader {
            self.take(Speaker::Server, seq, bytes)
        }
    }

    /// Fails if a line is parsed before it is complete, or is not reassembled from its segments.
    #[test]
    fn a_line_may_come_in_pieces_and_several_in_one() {
        for cut in 1..PORT.len() {
            let mut reader = ChannelReader::new();
            reader.client(1000, &PORT[..cut]);
            assert_eq!(reader.heard, [], "{cut}");
            reader.client(1000 + cut as u32, &PORT[cut..]);
            assert_eq!(reader.heard, [(50_000, 1022)], "{cut}");
        }
        let mut reader = ChannelReader::new();
        let three = [b"TYPE I\n", PORT, b"RETR a\r\nEPRT |1|10.0.0.1|2000|\n", &PORT[..9]].concat();
        assert_eq!(reader.client(1000, &three).heard, [(50_000, 1029), (2000, 1060)]);
    }

    /// Fails if retransmitted data is parsed twice, or if new bytes that follow it in the same segment are
    /// lost.
    #[test]
    fn what_is_sent_again_counts_once() {
        let mut reader = ChannelReader::new();
        reader.client(1000, PORT).client(1000, PORT).client(1010, &PORT[10..]);
        assert_eq!(reader.heard, [(50_000, 1022)]);
        let both = [PORT, b"PORT 10,0,0,1,195,82\r\n"].concat();
        assert_eq!(reader.client(1000, &both).heard, [(50_000, 1022), (50_002, 1044)]);
    }

    /// Fails if the tail of a line is parsed as a separate line because it arrived before the start of the
    /// line.
    #[test]
    fn a_piece_that_overtakes_opens_nothing_until_its_beginning_is_there() {
        let mut reader = ChannelReader::new();
        reader.client(1005, PORT);
        assert_eq!(reader.heard, []);
        reader.client(1000, b"STOR ");
        assert_eq!((&reader.heard[..], reader.unclear), (&[][..], 0));
        // A complete line that arrives out of order is parsed once the gap is filled.
        let mut reader = ChannelReader::new();
        reader.client(1008, PORT);
        assert_eq!(reader.heard, []);
        assert_eq!(reader.client(1000, b"TYPE I\r\n").heard, [(50_000, 1030)]);
    }

    /// Fails if a node that takes over or regains a connection never resumes parsing, or assumes without
    /// evidence that a segment starts a line.
    #[test]
    fn what_went_another_way_is_passed_over_once_the_receiver_has_it() {
        let mut reader = ChannelReader::new();
        reader.client(1000, b"USER a\r\n");
        // 500 bytes in each direction passed through another node. The client has acknowledged the server's
        // bytes.
        reader.acked = [Some(5500), Some(1008)];
        assert_eq!(reader.server(5500, PASV).heard, [(50_001, 5546)]);
        // This node does not know that the server received the client's bytes until the server's reply
        // acknowledges them.
        reader.client(1500, PORT);
        assert_eq!(reader.heard.len(), 1);
        reader.acked[1] = Some(1522);
        assert_eq!(reader.server(5546, b"200 ok\r\n").heard, [(50_001, 5546), (50_000, 1522)]);
    }

    /// Fails if a line is lost because earlier lines took another path. Data connections would then fail
    /// whenever packets are spread across nodes.
    #[test]
    fn what_came_early_counts_once_the_rest_has_taken_another_way() {
        let mut reader = ChannelReader::new();
        reader.acked = [None, None];
        // Each segment follows a gap, left by replies that other nodes forwarded.
        reader.server(5100, b"331 who\r\n").server(5200, PASV).server(5300, b"150 here it comes\r\n");
        assert_eq!(reader.heard, []);
        assert_eq!(reader.go_on().heard, [(50_001, 5246)]);
        assert_eq!(reader.go_on().server(5200, PASV).heard.len(), 1, "it counts once");
        // A segment that directly follows a buffered line is parsed at once, and the buffered line is not
        // lost.
        let mut reader = ChannelReader::new();
        reader.acked = [None, None];
        reader.client(1100, PORT).client(1122, b"RETR a\r\n");
        assert_eq!(reader.heard, []);
        assert_eq!(reader.go_on().heard, [(50_000, 1122)]);
        assert_eq!(reader.client(1130, PORT).heard, [(50_000, 1122), (50_000, 1152)]);
        // A line split into two segments, in either order, followed by the next line.
        for order in [[0, 1], [1, 0]] {
            let pieces = [(5200, &PASV[..36]), (5236, &PASV[36..])];
            let mut reader = ChannelReader::new();
            reader.acked = [None, None];
            order.iter().for_each(|n| _ = reader.server(pieces[*n].0, pieces[*n].1));
            reader.server(5246, b"150 here it comes\r\n");
            assert_eq!(reader.go_on().heard, [(50_001, 5246)], "{order:?}");
        }
    }

    /// Fails if a node that sees a channel from its first byte waits for acknowledgements. A node that sees
    /// only one direction would then miss announcements.
    #[test]
    fn the_first_byte_begins_a_line() {
        let mut reader = ChannelReader::new();
        (reader.talk, reader.acked) = (FtpTalk::new([Some(1000), Some(5000)]), [None, None]);
        assert_eq!(reader.server(5000, PASV).client(1000, PORT).heard, [(50_001, 5046), (50_000, 1022)]);
    }

    /// Fails if a node that sees only one direction, and no acknowledgements, never synchronizes with the
    /// stream.
    #[test]
    fn one_direction_alone_comes_into_step_with_the_second_segment() {
        let mut reader = ChannelReader::new();
        reader.acked = [None, None];
        reader.server(5000, b"220 hello\r\n").server(5011, b"331 who\r\n").server(5020, PASV);
        assert_eq!(reader.heard, [(50_001, 5066)]);
        // After a gap in the middle of a line, the parser waits for the next line.
        let mut reader = ChannelReader::new();
        reader.acked = [None, None];
        reader.client(1000, b"TYPE I\r\n").client(1100, b"STOR ").client(1105, PORT);
        assert_eq!(reader.heard, []);
        assert_eq!(reader.client(1127, PORT).heard, [(50_000, 1149)]);
    }

    /// Fails if text inside a multi-line reply is treated as an announcement. Anyone who can name a file
    /// could then open a port.
    #[test]
    fn only_the_last_line_of_a_reply_counts() {
        let mut reader = ChannelReader::new();
        let listing = [b"213-Status follows:\r\n", PASV, b"227-\r\n213-x\r\n213 End\r\n"].concat();
        reader.server(5000, &listing);
        assert_eq!(reader.heard, []);
        let at = 5000 + listing.len() as u32;
        let several = [b"227-Passive (10,0,0,2,1,1)\r\n more\r\n", PASV].concat();
        assert_eq!(reader.server(at, &several).heard, [(50_001, at + several.len() as u32)]);
    }

    /// Fails if an overlong line overflows the line buffer, or causes the next line to be lost.
    #[test]
    fn long_lines_are_passed_over() {
        let mut reader = ChannelReader::new();
        let long = [PORT.trim_ascii_end(), &[b' '; 5000], b"\r\n", PORT].concat();
        for (i, piece) in long.chunks(1400).enumerate() {
            reader.client(1000 + 1400 * i as u32, piece);
        }
        assert_eq!(reader.heard, [(50_000, 1000 + long.len() as u32)]);
        // An out-of-order segment that is too long to buffer.
        let mut reader = ChannelReader::new();
        reader.client(1100, &long[..5022]).client(6122, PORT);
        assert_eq!(reader.heard, [(50_000, 6144)]);
    }

    /// Fails if sequence number comparisons break at wraparound.
    #[test]
    fn sequence_numbers_wrap() {
        let mut reader = ChannelReader::new();
        let first = u32::MAX - 9;
        reader.acked[1] = Some(first);
        reader.client(first, &PORT[..15]).client(first.wrapping_add(15), &PORT[15..]);
        assert_eq!(reader.heard, [(50_000, 12)]);
    }

    /// Fails if random segments in random order cause a panic, or yield more announcements than were sent.
    #[test]
    fn any_segments_in_any_order_are_survived() {
        let mut random = 0x9e37_79b9_u64;
        let mut draw = |n: u64| {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (random >> 33) % n
        };
        let text = [PORT, b"\xff\xf4\r\n\n\r", PASV, b"227-\n229 (|||9999|)\r\n", b"EPRT |2|"].concat();
        let mut reader = ChannelReader::new();
        for _ in 0..50_000 {
            let from = draw(text.len() as u64) as usize;
            let to = from + draw((text.len() - from) as u64 + 1) as usize;
            let wing = if draw(2) == 0 { Speaker::Client } else { Speaker::Server };
            reader.acked = [0, 1].map(|_| (draw(3) > 0).then(|| draw(4000) as u32));
            reader.take(wing, draw(4000) as u32, &text[from..to]);
        }
        assert!(reader.heard.len() < 50_000);
    }
}
