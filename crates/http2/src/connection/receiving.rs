//! Handles the frames that a client sends.

use bytes::Bytes;
use http::{HeaderMap, Request, StatusCode};
use http_body::Body;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;

use super::{ALL_STREAMS, Connection, ConnectionError, LEAVING, Slot, State};
use crate::frame::{
    HEAD_BYTES, HEADER_TABLE_DEFAULT, Head, PAYLOAD_LIMIT, PAYLOAD_MAX, Reason, WINDOW_MAX, flag, kind, number, setting,
};
use crate::head::{HeadBuilder, Refused};
use crate::hpack::{self, Field};
use crate::pings::{BDP_PING, ROUND_TRIP_PING};
use crate::stream::{Service, Stream};
use crate::wake::SlotWaker;

/// Maximum size of a header block that spans several frames.
const BLOCK_BYTES_MAX: usize = 64 << 10;

/// An incomplete header block.
pub(super) struct Block {
    stream: u32,
    ends_stream: bool,
    bytes: Vec<u8>,
}

impl<IO, S, B> Connection<IO, S, B>
where
    IO: AsyncRead + AsyncWrite + Unpin,
    S: Service<B>,
    B: Body<Data = Bytes> + Unpin,
{
    /// Handles all complete frames at the start of `bytes`. Returns the number of bytes consumed.
    pub(super) fn parse(&mut self, bytes: &[u8]) -> Result<usize, ConnectionError> {
        let mut at = 0;
        while let Some((head, rest)) = bytes[at..].split_first_chunk::<HEAD_BYTES>() {
            let head = Head::parse(*head);
            if head.len > PAYLOAD_MAX {
                return broken(Reason::FrameSizeError, "a frame is larger than allowed");
            }
            let Some(payload) = rest.get(..head.len) else { break };
            if !self.is_greeted && (head.kind != kind::SETTINGS || head.has(flag::ACK)) {
                return broken(Reason::ProtocolError, "the first frame is not SETTINGS");
            }
            self.is_greeted = true;
            self.frame(head, payload)?;
            at += HEAD_BYTES + head.len;
        }
        Ok(at)
    }

    fn frame(&mut self, head: Head, payload: &[u8]) -> Result<(), ConnectionError> {
        if let Some(block) = &self.block
            && (head.kind != kind::CONTINUATION || head.stream != block.stream)
        {
            return broken(Reason::ProtocolError, "a header block was interrupted by another frame");
        }
        let is_of_a_stream = match head.kind {
            kind::DATA | kind::HEADERS | kind::PRIORITY | kind::RST_STREAM | kind::CONTINUATION => Some(true),
            kind::SETTINGS | kind::PING | kind::GOAWAY => Some(false),
            _ => None,
        };
        if is_of_a_stream.is_some_and(|is| is != (head.stream != 0)) {
            return broken(Reason::ProtocolError, "a frame has an invalid stream ID for its type");
        }
        match head.kind {
            kind::DATA => self.on_data(head, payload),
            kind::HEADERS => self.on_headers(head, payload),
            kind::CONTINUATION => self.on_continuation(head, payload),
            kind::PRIORITY => {
                // Priorities are validated but otherwise ignored.
                if payload.len() != 5 {
                    self.fail_stream(head.stream, Reason::FrameSizeError);
                } else if number(payload).is_some_and(|on| on & ALL_STREAMS == head.stream) {
                    self.fail_stream(head.stream, Reason::ProtocolError);
                }
                Ok(())
            }
            kind::RST_STREAM => self.on_reset(head, payload),
            kind::SETTINGS => self.on_settings(head, payload),
            kind::PUSH_PROMISE => broken(Reason::ProtocolError, "a client must not send PUSH_PROMISE"),
            kind::PING => self.on_ping(head, payload),
            kind::WINDOW_UPDATE => self.on_window_update(head, payload),
            // Ignore unknown frame types. Ignore GOAWAY too, since the client closes its own streams.
            _ => Ok(()),
        }
    }

    fn on_data(&mut self, head: Head, payload: &[u8]) -> Result<(), ConnectionError> {
        // A frame is at most 16 KiB.
        let counted = i64::try_from(payload.len()).unwrap_or(WINDOW_MAX);
        self.receive_window -= counted;
        if self.receive_window < 0 {
            return broken(Reason::FlowControlError, "DATA exceeds the connection's window");
        }
        let data = unpadded(head, payload)?;
        let Some(at) = self.by_id.get(&head.stream).copied() else {
            if head.stream > self.newest {
                return broken(Reason::ProtocolError, "DATA on a stream that is not open");
            }
            self.release(payload.len());
            if !self.may_be_late(head.stream) {
                self.reset(head.stream, Reason::StreamClosed);
            }
            return Ok(());
        };
        let Slot { stream: Some(stream), waker, .. } = &mut self.slots[at] else { return Ok(()) };
        stream.receive_window -= counted;
        stream.unreleased += payload.len();
        if stream.client_ended || stream.receive_window < 0 {
            let reason = if stream.client_ended { Reason::StreamClosed } else { Reason::FlowControlError };
            self.fail_stream(head.stream, reason);
            return Ok(());
        }
        stream.padding += payload.len() - data.len();
        if !data.is_empty() {
            stream.push(Bytes::copy_from_slice(data), waker);
        }
        if head.has(flag::END_STREAM) && !stream.end() {
            self.fail_stream(head.stream, Reason::ProtocolError);
            return Ok(());
        }
        if stream.padding > 0 {
            self.enqueue(at);
        }
        Ok(())
    }

    fn on_headers(&mut self, head: Head, payload: &[u8]) -> Result<(), ConnectionError> {
        if head.stream.is_multiple_of(2) {
            return broken(Reason::ProtocolError, "a client's stream ID must be odd");
        }
        let mut block = unpadded(head, payload)?;
        if head.has(flag::PRIORITY) {
            let Some((priority, rest)) = block.split_at_checked(5) else {
                return broken(Reason::FrameSizeError, "a priority field must be five bytes long");
            };
            if number(priority).is_some_and(|on| on & ALL_STREAMS == head.stream) {
                return broken(Reason::ProtocolError, "a stream depends on itself");
            }
            block = rest;
        }
        let ends_stream = head.has(flag::END_STREAM);
        if head.has(flag::END_HEADERS) {
            return self.on_block(head.stream, ends_stream, block);
        }
        self.block = Some(Block { stream: head.stream, ends_stream, bytes: block.to_vec() });
        Ok(())
    }

    fn on_continuation(&mut self, head: Head, payload: &[u8]) -> Result<(), ConnectionError> {
        let Some(mut block) = self.block.take() else {
            return broken(Reason::ProtocolError, "CONTINUATION without a header block");
        };
        // Empty CONTINUATION frames are cheap for the client to send, but cost the server work.
        if payload.is_empty() && !head.has(flag::END_HEADERS) || block.bytes.len() + payload.len() > BLOCK_BYTES_MAX {
            return broken(Reason::EnhanceYourCalm, "a header block is too large");
        }
        block.bytes.extend_from_slice(payload);
        if head.has(flag::END_HEADERS) {
            return self.on_block(block.stream, block.ends_stream, &block.bytes);
        }
        self.block = Some(block);
        Ok(())
    }

    /// Handles a complete header block, which either opens a stream or contains trailers.
    fn on_block(&mut self, id: u32, ends_stream: bool, block: &[u8]) -> Result<(), ConnectionError> {
        const UNREADABLE: &str = "a header block is malformed";
        if id <= self.newest {
            // Decode the block anyway, because it may update the HPACK table.
            let mut are_trailers = ends_stream;
            let read = self.decoder.decode(block, |field, _| are_trailers &= matches!(field, Field::Regular(..)));
            if read.is_err() {
                return broken(Reason::CompressionError, UNREADABLE);
            }
            let Some(at) = self.by_id.get(&id).copied() else {
                return if self.may_be_late(id) {
                    Ok(())
                } else {
                    broken(Reason::StreamClosed, "HEADERS on a closed stream")
                };
            };
            let Some(stream) = &mut self.slots[at].stream else { return Ok(()) };
            if stream.client_ended {
                self.fail_stream(id, Reason::StreamClosed);
            } else if !are_trailers || !stream.end() {
                self.fail_stream(id, Reason::ProtocolError);
            }
            return Ok(());
        }
        self.newest = id;
        let mut builder = HeadBuilder::new(self.config.headers_bytes_max as usize, self.header_count);
        if self.decoder.decode(block, |field, bytes| builder.add(field, bytes)).is_err() {
            return broken(Reason::CompressionError, UNREADABLE);
        }
        if matches!(self.state, State::Left) {
            // Ignore a stream that was opened after the GOAWAY, along with any further frames for it.
            self.forgets_early = true;
            return Ok(());
        }
        if self.by_id.len() >= self.config.streams_max as usize {
            self.reset_early(id, Reason::RefusedStream);
            return Ok(());
        }
        match builder.finish() {
            Ok(request) => self.open(id, ends_stream, request),
            Err(Refused::Malformed) => self.reset_early(id, Reason::ProtocolError),
            Err(Refused::TooLarge) => {
                let status = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
                let encode = |block: &mut _| hpack::encode_head(block, status, &HeaderMap::new());
                self.sending.out.headers(id, flag::END_STREAM, encode);
                if !ends_stream {
                    self.reset_early(id, Reason::NoError);
                }
            }
        }
        Ok(())
    }

    fn open(&mut self, id: u32, ends_stream: bool, request: Request<()>) {
        self.header_count = request.headers().len();
        let window = self.sending.stream_window;
        let mut stream = Stream::new(id, request, window, i64::from(self.config.stream_window_bytes));
        if ends_stream && !stream.end() {
            return self.reset(id, Reason::ProtocolError);
        }
        let at = self.free.pop().unwrap_or_else(|| {
            let waker = SlotWaker::new(self.woken.clone(), self.slots.len());
            self.slots.push(Slot { stream: None, task: waker.clone().into(), waker, is_waiting: false });
            self.slots.len() - 1
        });
        self.slots[at].stream = Some(stream);
        self.by_id.insert(id, at);
        if !self.slots[at].waker.queue() {
            // The slot is still queued for its last stream. Calls must start in the order of their requests.
            self.woken.take(&mut self.queue);
            self.queue.retain(|queued| *queued != at);
        }
        // Defer calling the service until all received frames have been handled. By then, most requests are complete.
        self.queue.push_back(at);
    }

    fn on_reset(&mut self, head: Head, payload: &[u8]) -> Result<(), ConnectionError> {
        if payload.len() != 4 {
            return broken(Reason::FrameSizeError, "RST_STREAM must be four bytes long");
        }
        if head.stream > self.newest {
            return broken(Reason::ProtocolError, "RST_STREAM on a stream that is not open");
        }
        if let Some(at) = self.by_id.get(&head.stream) {
            self.remove(*at);
        }
        // No more frames are in flight for this stream.
        self.early.retain(|early| *early != head.stream);
        Ok(())
    }

    fn on_settings(&mut self, head: Head, payload: &[u8]) -> Result<(), ConnectionError> {
        if head.has(flag::ACK) && payload.is_empty() {
            return Ok(());
        }
        if head.has(flag::ACK) || !payload.len().is_multiple_of(6) {
            return broken(Reason::FrameSizeError, "SETTINGS has an invalid length");
        }
        for entry in payload.as_chunks::<6>().0 {
            let value = number(&entry[2..]).unwrap_or_default();
            match u16::from_be_bytes([entry[0], entry[1]]) {
                setting::HEADER_TABLE_SIZE if value < HEADER_TABLE_DEFAULT => self.sending.out.shrink_header_table(),
                setting::ENABLE_PUSH if value > 1 => {
                    return broken(Reason::ProtocolError, "ENABLE_PUSH must be 0 or 1");
                }
                setting::INITIAL_WINDOW_SIZE => self.set_stream_window(i64::from(value))?,
                setting::MAX_FRAME_SIZE => {
                    let bytes = value as usize;
                    if !(PAYLOAD_MAX..=PAYLOAD_LIMIT).contains(&bytes) {
                        return broken(Reason::ProtocolError, "MAX_FRAME_SIZE is out of range");
                    }
                    // The value is ignored, because larger frames would delay the small frames of other streams.
                }
                _ => {}
            }
        }
        self.sending.out.frame(kind::SETTINGS, flag::ACK, 0, &[]);
        Ok(())
    }

    /// Applies the client's new initial window size to every stream.
    fn set_stream_window(&mut self, bytes: i64) -> Result<(), ConnectionError> {
        if bytes > WINDOW_MAX {
            return broken(Reason::FlowControlError, "a window is larger than allowed");
        }
        let more = bytes - std::mem::replace(&mut self.sending.stream_window, bytes);
        for at in 0..self.slots.len() {
            if let Some(stream) = &mut self.slots[at].stream {
                stream.window += more;
                if stream.window > WINDOW_MAX {
                    return broken(Reason::FlowControlError, "a window is larger than allowed");
                }
                self.enqueue(at);
            }
        }
        Ok(())
    }

    fn on_ping(&mut self, head: Head, payload: &[u8]) -> Result<(), ConnectionError> {
        if payload.len() != LEAVING.len() {
            return broken(Reason::FrameSizeError, "PING must be eight bytes long");
        }
        if head.has(flag::ACK) {
            if payload == LEAVING && matches!(self.state, State::Leaving) {
                self.goaway(self.newest, Reason::NoError, "");
                self.state = State::Left;
            } else if payload == ROUND_TRIP_PING {
                self.sending.bdp_pings.on_measured(Instant::now());
            }
            return Ok(());
        }
        if self.sending.strikes.add(Instant::now()) {
            return Err(ConnectionError::TooManyPings);
        }
        if payload != BDP_PING || self.sending.bdp_pings.on_ping() {
            self.sending.out.frame(kind::PING, flag::ACK, 0, payload);
        }
        if payload == BDP_PING && self.sending.bdp_pings.start_measuring(Instant::now()) {
            self.sending.out.frame(kind::PING, 0, 0, &ROUND_TRIP_PING);
        }
        Ok(())
    }

    fn on_window_update(&mut self, head: Head, payload: &[u8]) -> Result<(), ConnectionError> {
        let (Some(value), 4) = (number(payload), payload.len()) else {
            return broken(Reason::FrameSizeError, "WINDOW_UPDATE must be four bytes long");
        };
        let more = i64::from(value & ALL_STREAMS);
        if head.stream == 0 {
            self.sending.window += more;
            if more == 0 || self.sending.window > WINDOW_MAX {
                return broken(Reason::FlowControlError, "the connection's window is out of range");
            }
            for at in std::mem::take(&mut self.waiting_for_window) {
                self.wait_no_more(at);
            }
            return Ok(());
        }
        if head.stream > self.newest {
            return broken(Reason::ProtocolError, "WINDOW_UPDATE on a stream that is not open");
        }
        if more == 0 {
            self.fail_stream(head.stream, Reason::ProtocolError);
            return Ok(());
        }
        let Some(at) = self.by_id.get(&head.stream).copied() else { return Ok(()) };
        if let Some(stream) = &mut self.slots[at].stream {
            stream.window += more;
            if stream.window > WINDOW_MAX {
                self.fail_stream(head.stream, Reason::FlowControlError)
            } else {
                self.enqueue(at)
            }
        }
        Ok(())
    }
}

/// Returns the payload without its padding.
fn unpadded(head: Head, payload: &[u8]) -> Result<&[u8], ConnectionError> {
    if !head.has(flag::PADDED) {
        return Ok(payload);
    }
    let unpadded = payload.split_first().and_then(|(padding, rest)| {
        let len = rest.len().checked_sub(usize::from(*padding))?;
        Some(&rest[..len])
    });
    unpadded.map_or_else(|| broken(Reason::ProtocolError, "a frame has invalid padding"), Ok)
}

fn broken<T>(reason: Reason, text: &'static str) -> Result<T, ConnectionError> {
    Err(ConnectionError::Protocol(reason, text))
}
