//! Writes the pcapng file, with one interface block for each interface of each node, and a comment on each
//! frame.

use super::merge::MergedPacket;
use super::report::{CaptureReport, describe_clock_error};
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

/// Direction bits of the Enhanced Packet Block's flags option.
const EPB_FLAG_INBOUND: u32 = 1;
const EPB_FLAG_OUTBOUND: u32 = 2;
/// Upper bound on the bytes that a frame occupies in the file in addition to its data and comment.
const PACKET_BLOCK_OVERHEAD_BYTES: usize = 56;

struct CapturedInterface {
    node: String,
    /// Name of the `[[port]]`.
    port: String,
}

pub(super) struct CaptureFile<W: Write> {
    writer: PcapNgWriter<W>,
    /// Indexed by pcapng interface ID.
    interfaces: Vec<CapturedInterface>,
    snaplen: Option<u16>,
    /// The Unix time that corresponds to 0 on the clock of the node that the CLI is connected to.
    pub(super) clock_epoch_unix_us: Option<i64>,
    last_timestamp: Duration,
    pub(super) report: CaptureReport,
}

impl<W: Write> CaptureFile<W> {
    pub(super) fn new(out: W, file_comment: String, snaplen: Option<u16>) -> io::Result<CaptureFile<W>> {
        let application = format!("tidegate {}", Version::current().version);
        let options = vec![
            SectionHeaderOption::UserApplication(application.into()),
            SectionHeaderOption::Common(comment_option(file_comment)),
        ];
        let section = SectionHeaderBlock { options, ..SectionHeaderBlock::default() };
        // The library does not report the header's length, so write the header to a buffer to measure it.
        let header_writer = PcapNgWriter::with_section_header(io::Cursor::new(Vec::new()), section.clone())
            .map_err(to_io_error)?;
        let report =
            CaptureReport { size_bytes: header_writer.get_ref().position(), ..CaptureReport::default() };
        let writer = PcapNgWriter::with_section_header(out, section).map_err(to_io_error)?;
        Ok(CaptureFile {
            writer,
            interfaces: Vec::new(),
            snaplen,
            clock_epoch_unix_us: None,
            last_timestamp: Duration::ZERO,
            report,
        })
    }

    /// Returns the pcapng interface ID for a node's interface. Writes an Interface Description Block on first
    /// use.
    pub(super) fn get_or_add_interface_id(&mut self, node: &str, port: &str) -> io::Result<u32> {
        if let Some(index) = self.interfaces.iter().position(|it| it.node == node && it.port == port) {
            return Ok(index as u32);
        }
        let accuracy = describe_clock_error(self.report.node_mut(node).clock_error_us);
        let options = vec![
            InterfaceDescriptionOption::IfName(format!("{node}:{port}").into()),
            InterfaceDescriptionOption::Common(comment_option(format!(
                "port {port} of node {node}; initial {accuracy}"
            ))),
        ];
        let snaplen = self.snaplen.unwrap_or(u16::MAX).into();
        self.write_block(InterfaceDescriptionBlock { linktype: DataLink::ETHERNET, snaplen, options })?;
        self.interfaces.push(CapturedInterface { node: node.to_owned(), port: port.to_owned() });
        Ok(self.interfaces.len() as u32 - 1)
    }

    /// Writes a frame. Returns false, without writing it, if the file would exceed `file_bytes_max` bytes.
    pub(super) fn write_frame_if_fits(
        &mut self,
        MergedPacket { node, at_us, packet }: MergedPacket,
        file_bytes_max: u64,
    ) -> io::Result<bool> {
        let data = BASE64.decode(packet.frame_base64.as_bytes()).map_err(io::Error::other)?;
        let interface_id = self.get_or_add_interface_id(&node, &packet.interface)?;
        if self.report.size_bytes + (data.len() + packet.comment.len() + PACKET_BLOCK_OVERHEAD_BYTES) as u64
            > file_bytes_max
        {
            return Ok(false);
        }
        let unix_us = at_us.saturating_add(self.clock_epoch_unix_us.unwrap_or_default());
        let timestamp = Duration::from_micros(u64::try_from(unix_us).unwrap_or_default());
        let direction =
            EnhancedPacketOption::Flags(if packet.is_egress { EPB_FLAG_OUTBOUND } else { EPB_FLAG_INBOUND });
        self.write_block(EnhancedPacketBlock {
            interface_id,
            timestamp,
            original_len: packet.original_length_bytes.into(),
            data: data.into(),
            options: vec![direction, EnhancedPacketOption::Common(comment_option(packet.comment))],
        })?;
        self.last_timestamp = self.last_timestamp.max(timestamp);
        self.report.frames += 1;
        self.report.node_mut(&node).frames += 1;
        Ok(true)
    }

    /// Flushes the output for programs that read the capture while it is running.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        self.writer.get_mut().flush()
    }

    /// Finishes the file with each node's summary, in a statistics block for the node's first interface.
    pub(super) fn finish(mut self) -> io::Result<CaptureReport> {
        let nodes: Vec<_> = self
            .report
            .nodes
            .iter()
            .map(|(name, it)| (name.clone(), it.describe(), it.omitted_frames))
            .collect();
        for (node, summary, omitted) in nodes {
            // A node that never responded has no known interface, so create one named `none`.
            let port = self
                .interfaces
                .iter()
                .find(|it| it.node == node)
                .map_or("none".to_owned(), |it| it.port.clone());
            let interface_id = self.get_or_add_interface_id(&node, &port)?;
            let options = vec![
                InterfaceStatisticsOption::IsbIfDrop(omitted),
                InterfaceStatisticsOption::Common(comment_option(format!("{node}: {summary}"))),
            ];
            self.write_block(InterfaceStatisticsBlock {
                interface_id,
                timestamp: self.last_timestamp,
                options,
            })?;
        }
        self.flush()?;
        Ok(self.report)
    }

    fn write_block<'a>(&mut self, block: impl PcapNgBlock<'a>) -> io::Result<()> {
        self.report.size_bytes += self.writer.write_pcapng_block(block).map_err(to_io_error)? as u64;
        Ok(())
    }
}

fn comment_option(text: String) -> CommonOption<'static> {
    CommonOption::Comment(text.into())
}

/// Unwraps I/O errors, because the library's message hides the system's, such as a full disk.
fn to_io_error(error: PcapNgWriteError) -> io::Error {
    match error {
        PcapNgWriteError::Io(error) => error,
        other => io::Error::other(other),
    }
}
