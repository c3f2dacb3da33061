//! The pcapng file: an interface for each node and port, and a comment for each frame.

use super::merge::MergedPacket;
use super::report::{CaptureReport, clock_error};
use data_encoding::BASE64;
use pcap_file::DataLink;
use pcap_file::pcapng::blocks::enhanced_packet::{EnhancedPacketBlock, EnhancedPacketOption};
use pcap_file::pcapng::blocks::interface_description::{
    InterfaceDescriptionBlock, InterfaceDescriptionOption,
};
use pcap_file::pcapng::blocks::interface_statistics::{InterfaceStatisticsBlock, InterfaceStatisticsOption};
use pcap_file::pcapng::blocks::opt_common::CommonOption;
use pcap_file::pcapng::blocks::section_header::{SectionHeaderBlock, SectionHeaderOption};
use pcap_file::pcapng::{PcapNgBlock, PcapNgWriteError, PcapNgWriter};
use std::io::{self, Write};
use std::time::Duration;
use tidegate_api::Version;

/// The direction in a packet's flags.
const INBOUND: u32 = 1;
const OUTBOUND: u32 = 2;
/// What a frame takes in the file beside its bytes and its comment, at most.
const FRAME_OVERHEAD: usize = 56;

pub(super) struct CaptureFile<W: Write> {
    writer: PcapNgWriter<W>,
    /// Node and port, by number.
    interfaces: Vec<(String, String)>,
    snap: Option<u16>,
    /// Unix time at which the clock of the asked node was 0.
    pub(super) zero_unix_us: Option<i64>,
    last: Duration,
    pub(super) report: CaptureReport,
}

impl<W: Write> CaptureFile<W> {
    pub(super) fn begin(out: W, about: String, snap: Option<u16>) -> io::Result<CaptureFile<W>> {
        let application = format!("tidegate {}", Version::current().version);
        let options = vec![
            SectionHeaderOption::UserApplication(application.into()),
            SectionHeaderOption::Common(comment(about)),
        ];
        let section = SectionHeaderBlock { options, ..SectionHeaderBlock::default() };
        // The library does not say how long the header is.
        let head = PcapNgWriter::with_section_header(io::Cursor::new(Vec::new()), section.clone())
            .map_err(failed)?;
        let report = CaptureReport { size_bytes: head.get_ref().position(), ..CaptureReport::default() };
        let writer = PcapNgWriter::with_section_header(out, section).map_err(failed)?;
        Ok(CaptureFile {
            writer,
            interfaces: Vec::new(),
            snap,
            zero_unix_us: None,
            last: Duration::ZERO,
            report,
        })
    }

    /// The number of a node's port, which is described first if it is new.
    pub(super) fn interface(&mut self, node: &str, port: &str) -> io::Result<u32> {
        if let Some(known) = self.interfaces.iter().position(|it| it.0 == node && it.1 == port) {
            return Ok(known as u32);
        }
        let error = clock_error(self.report.node(node).clock_error_us);
        let options = vec![
            InterfaceDescriptionOption::IfName(format!("{node}:{port}").into()),
            InterfaceDescriptionOption::Common(comment(format!(
                "port {port} of node {node}; initial {error}"
            ))),
        ];
        let snaplen = self.snap.unwrap_or(u16::MAX).into();
        self.write(InterfaceDescriptionBlock { linktype: DataLink::ETHERNET, snaplen, options })?;
        self.interfaces.push((node.to_owned(), port.to_owned()));
        Ok(self.interfaces.len() as u32 - 1)
    }

    /// Writes a frame; `false`: the file would be larger than `size_max` with it.
    pub(super) fn frame(
        &mut self,
        MergedPacket { node, at_us, packet }: MergedPacket,
        size_max: u64,
    ) -> io::Result<bool> {
        let data = BASE64.decode(packet.data.as_bytes()).map_err(io::Error::other)?;
        let interface_id = self.interface(&node, &packet.port)?;
        if self.report.size_bytes + (data.len() + packet.comment.len() + FRAME_OVERHEAD) as u64 > size_max {
            return Ok(false);
        }
        let unix_us = at_us.saturating_add(self.zero_unix_us.unwrap_or_default());
        let timestamp = Duration::from_micros(u64::try_from(unix_us).unwrap_or_default());
        let direction = EnhancedPacketOption::Flags(if packet.leaves { OUTBOUND } else { INBOUND });
        self.write(EnhancedPacketBlock {
            interface_id,
            timestamp,
            original_len: packet.length_bytes.into(),
            data: data.into(),
            options: vec![direction, EnhancedPacketOption::Common(comment(packet.comment))],
        })?;
        self.last = self.last.max(timestamp);
        self.report.frames += 1;
        self.report.node(&node).frames += 1;
        Ok(true)
    }

    /// For who reads while it is written.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        self.writer.get_mut().flush()
    }

    /// Says what is known of each node, in the statistics of its first interface.
    pub(super) fn end(mut self) -> io::Result<CaptureReport> {
        let nodes: Vec<_> =
            self.report.nodes.iter().map(|(name, it)| (name.clone(), it.in_words(), it.left_out)).collect();
        for (node, words, left_out) in nodes {
            // One that has never answered has named no port.
            let port =
                self.interfaces.iter().find(|it| it.0 == node).map_or("none".to_owned(), |it| it.1.clone());
            let interface_id = self.interface(&node, &port)?;
            let options = vec![
                InterfaceStatisticsOption::IsbIfDrop(left_out),
                InterfaceStatisticsOption::Common(comment(format!("{node}: {words}"))),
            ];
            self.write(InterfaceStatisticsBlock { interface_id, timestamp: self.last, options })?;
        }
        self.flush()?;
        Ok(self.report)
    }

    fn write<'a>(&mut self, block: impl PcapNgBlock<'a>) -> io::Result<()> {
        self.report.size_bytes += self.writer.write_pcapng_block(block).map_err(failed)? as u64;
        Ok(())
    }
}

fn comment(text: String) -> CommonOption<'static> {
    CommonOption::Comment(text.into())
}

/// The library's own words hide those of the system, such as a full disk.
fn failed(error: PcapNgWriteError) -> io::Error {
    match error {
        PcapNgWriteError::Io(error) => error,
        other => io::Error::other(other),
    }
}
