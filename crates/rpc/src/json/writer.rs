//! Converts a protobuf message to JSON incrementally, as input arrives and as there is room for output.
//!
//! Neither the message nor its JSON has to be in memory in full. This works because all our encoders write fields in
//! field number order, which is also their order in JSON. Any other order is rejected.

use std::fmt::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::shapes::{Field, Kind, Shape, Shapes};

/// Maximum nesting depth of messages, as in prost.
const DEPTH_MAX: usize = 100;
/// Number of bytes that encode to four base64 characters.
const GROUP_BYTES: usize = 3;

/// The input is not a valid message of the expected type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("can't convert the response to JSON: {0}")]
pub(super) struct Malformed(&'static str);

impl Malformed {
    /// The response ended in the middle of a message.
    pub(super) const CUT: Self = Self("the message is truncated");
}

/// The reason writing stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Turn {
    /// The input is exhausted, but the message is incomplete.
    Hungry,
    /// The output has reached its size limit.
    Full,
    /// The message is complete.
    Done,
}

/// Limits on the output size for one call to `write`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Room {
    /// Once the output reaches this size, stop after the current item in the outermost list.
    pub(super) at_item: usize,
    /// Once the output reaches this size, stop immediately. A name or number may overshoot it.
    pub(super) anywhere: usize,
}

/// Writes one message.
pub(super) struct Writer {
    shapes: &'static Shapes,
    /// The stack of unfinished messages, outermost first.
    open: Vec<Open>,
    /// Number of input bytes consumed.
    at: usize,
    state: State,
    /// The partially read varint, and the number of bits read so far.
    number: (u64, u32),
}

struct Open {
    shape: &'static Shape,
    /// Input offset at which the message ends, counted like `Writer::at`.
    end: usize,
    /// The most recent field number.
    last: u32,
    /// Field number of the unfinished list, or 0 if there is none.
    list: u32,
    has_fields: bool,
    has_one_of: bool,
}

/// The next expected part of the input.
enum State {
    Tag,
    Number(&'static Field),
    Length(&'static Field),
    /// A bytes value: the number of bytes left to read, and leftover bytes that don't yet fill a base64 group.
    Bytes(usize, Vec<u8>),
    /// A string: the number of bytes left to read, and all bytes read so far.
    Text(usize, Vec<u8>),
    SkippedNumber,
    SkippedLength,
    Skipped(usize),
}

impl Writer {
    /// Starts a message of `len` bytes. `shape` is the index of its type.
    pub(super) fn begin(shapes: &'static Shapes, shape: usize, len: usize, out: &mut BytesMut) -> Self {
        out.put_u8(b'{');
        Self { shapes, open: vec![Open::new(shapes.get(shape), len)], at: 0, state: State::Tag, number: (0, 0) }
    }

    /// Whether the output ends right after an item in the outermost list.
    pub(super) fn is_after_item(&self) -> bool {
        matches!((&self.open[..], &self.state), ([outermost], State::Tag) if outermost.list != 0) && self.number.1 == 0
    }

    /// Consumes bytes from `input` and appends JSON to `out`.
    ///
    /// # Errors
    /// Fails if the input is not a message of this type, or its fields are out of order.
    pub(super) fn write(&mut self, input: &mut Bytes, out: &mut BytesMut, room: Room) -> Result<Turn, Malformed> {
        loop {
            if matches!(self.state, State::Tag) && self.number.1 == 0 {
                self.close(out);
                if self.open.is_empty() {
                    return Ok(Turn::Done);
                }
            }
            if out.len() >= room.anywhere || (out.len() >= room.at_item && self.is_after_item()) {
                return Ok(Turn::Full);
            }
            if input.is_empty() {
                return Ok(Turn::Hungry);
            }
            self.step(input, out, room.anywhere - out.len())?;
        }
    }

    /// Closes all messages that are complete.
    fn close(&mut self, out: &mut BytesMut) {
        while let Some(open) = self.open.pop_if(|open| open.end == self.at) {
            if open.list != 0 {
                out.put_u8(b']');
            }
            out.put_u8(b'}');
        }
    }

    fn step(&mut self, input: &mut Bytes, out: &mut BytesMut, room: usize) -> Result<(), Malformed> {
        match &mut self.state {
            State::Tag | State::Number(_) | State::Length(_) | State::SkippedNumber | State::SkippedLength => {
                if let Some(number) = self.read_number(input)? {
                    self.state = self.follow(number, out)?;
                }
            }
            State::Skipped(left) => {
                let len = input.len().min(*left);
                input.advance(len);
                *left -= len;
                self.at += len;
                if *left == 0 {
                    self.state = State::Tag;
                }
            }
            State::Text(left, text) => {
                let len = input.len().min(*left);
                text.extend_from_slice(&input[..len]);
                input.advance(len);
                *left -= len;
                self.at += len;
                if *left == 0 {
                    let text = std::str::from_utf8(text).map_err(|_| Malformed("a string is not valid UTF-8"))?;
                    serde_json::to_writer(out.writer(), text).map_err(|_| Malformed("a string can't be written"))?;
                    self.state = State::Tag;
                }
            }
            State::Bytes(left, rest) => {
                self.at += put_bytes(input, left, rest, out, room);
                if *left == 0 {
                    out.put_u8(b'"');
                    self.state = State::Tag;
                }
            }
        }
        Ok(())
    }

    /// Reads a varint. Returns `None` if it is still incomplete.
    fn read_number(&mut self, input: &mut Bytes) -> Result<Option<u64>, Malformed> {
        let end = self.open.last().map_or(0, |open| open.end);
        let (mut value, mut bits) = self.number;
        let mut read = 0;
        let mut is_whole = false;
        for &byte in input.iter().take(end - self.at) {
            if bits == 63 && byte > 1 {
                return Err(Malformed("a varint is too long"));
            }
            value |= u64::from(byte & 0x7f) << bits;
            read += 1;
            bits += 7;
            if byte < 0x80 {
                is_whole = true;
                break;
            }
        }
        input.advance(read);
        self.at += read;
        if !is_whole && self.at == end {
            return Err(Malformed("a varint is truncated"));
        }
        self.number = if is_whole { (0, 0) } else { (value, bits) };
        Ok(is_whole.then_some(value))
    }

    /// Handles a complete varint and returns the next state.
    fn follow(&mut self, number: u64, out: &mut BytesMut) -> Result<State, Malformed> {
        match self.state {
            State::Tag => self.begin_field(number),
            State::Number(field) => {
                let is_zero = if matches!(field.kind, Kind::Int64 | Kind::Uint64 | Kind::Bool) {
                    number == 0
                } else {
                    low_half(number) == 0
                };
                if !is_zero || field.shows_zero {
                    self.put_name(field, out);
                    put_number(&field.kind, number, out);
                }
                Ok(State::Tag)
            }
            State::Length(field) => self.begin_value(field, self.checked_len(number)?, out),
            State::SkippedLength => Ok(match self.checked_len(number)? {
                0 => State::Tag,
                len => State::Skipped(len),
            }),
            _ => Ok(State::Tag),
        }
    }

    fn checked_len(&self, len: u64) -> Result<usize, Malformed> {
        let left = self.open.last().map_or(0, |open| open.end - self.at);
        usize::try_from(len).ok().filter(|len| *len <= left).ok_or(Malformed("a value is longer than its message"))
    }

    fn begin_field(&mut self, tag: u64) -> Result<State, Malformed> {
        let number = u32::try_from(tag >> 3).ok().filter(|number| (1..1 << 29).contains(number));
        let number = number.ok_or(Malformed("invalid field number"))?;
        let open = self.open.last_mut().expect("a message that has not ended is open");
        let Some(field) = open.shape.field(number) else {
            return match tag & 7 {
                0 => Ok(State::SkippedNumber),
                1 => Ok(State::Skipped(self.checked_len(8)?)),
                2 => Ok(State::SkippedLength),
                5 => Ok(State::Skipped(self.checked_len(4)?)),
                _ => Err(Malformed("invalid wire type")),
            };
        };
        if number < open.last || (number == open.last && !field.is_list) || (field.is_one_of && open.has_one_of) {
            return Err(Malformed("the fields are out of order"));
        }
        open.last = number;
        open.has_one_of |= field.is_one_of;
        match (tag & 7, field.kind.is_number()) {
            (0, true) => Ok(State::Number(field)),
            (2, false) => Ok(State::Length(field)),
            _ => Err(Malformed("a field has the wrong wire type")),
        }
    }

    fn begin_value(&mut self, field: &'static Field, len: usize, out: &mut BytesMut) -> Result<State, Malformed> {
        if len == 0 && !field.shows_zero {
            return Ok(State::Tag);
        }
        self.put_name(field, out);
        match field.kind {
            Kind::Message(_) if self.open.len() == DEPTH_MAX => Err(Malformed("messages are nested too deeply")),
            Kind::Message(shape) => {
                out.put_u8(b'{');
                self.open.push(Open::new(self.shapes.get(shape), self.at + len));
                Ok(State::Tag)
            }
            _ if len == 0 => {
                out.put_slice(b"\"\"");
                Ok(State::Tag)
            }
            Kind::Text => Ok(State::Text(len, Vec::with_capacity(len))),
            _ => {
                out.put_u8(b'"');
                Ok(State::Bytes(len, Vec::new()))
            }
        }
    }

    /// Writes the text that precedes a value: separators, brackets and the field name.
    fn put_name(&mut self, field: &Field, out: &mut BytesMut) {
        let open = self.open.last_mut().expect("a field is in a message");
        if open.list == field.number {
            return out.put_u8(b',');
        }
        if open.list != 0 {
            out.put_u8(b']');
        }
        if open.has_fields {
            out.put_u8(b',');
        }
        out.put_slice(field.name.as_bytes());
        open.has_fields = true;
        open.list = 0;
        if field.is_list {
            open.list = field.number;
            out.put_u8(b'[');
        }
    }
}

impl Open {
    fn new(shape: &'static Shape, end: usize) -> Self {
        Self { shape, end, last: 0, list: 0, has_fields: false, has_one_of: false }
    }
}

/// Returns the low 32 bits. Negative 32-bit numbers are encoded with 64 bits.
fn low_half(number: u64) -> u32 {
    u32::try_from(number & u64::from(u32::MAX)).expect("half of the bits")
}

fn put_number(kind: &Kind, number: u64, out: &mut BytesMut) {
    let short = low_half(number).cast_signed();
    let written = match kind {
        Kind::Bool => write!(out, "{}", number != 0),
        Kind::Int32 => write!(out, "{short}"),
        Kind::Uint32 => write!(out, "{}", low_half(number)),
        Kind::Int64 => write!(out, "\"{}\"", number.cast_signed()),
        Kind::Enum(names) => match names.get(&short) {
            Some(name) => write!(out, "\"{name}\""),
            None => write!(out, "{short}"),
        },
        _ => write!(out, "\"{number}\""),
    };
    written.expect("the buffer grows");
}

/// Encodes as much of a value as is available and fits in `room`. Returns the number of bytes consumed. Base64 only
/// allows padding at the end, so an incomplete group is kept in `rest` until more input arrives.
fn put_bytes(input: &mut Bytes, left: &mut usize, rest: &mut Vec<u8>, out: &mut BytesMut, room: usize) -> usize {
    let there = input.len().min(*left);
    let read = if rest.is_empty() {
        let groups_max = (room / 4).max(1);
        let is_rest = there == *left && there <= groups_max * GROUP_BYTES;
        let whole = if is_rest { there } else { (there / GROUP_BYTES).min(groups_max) * GROUP_BYTES };
        put_base64(&input[..whole], out);
        if there < *left && there - whole < GROUP_BYTES {
            rest.extend_from_slice(&input[whole..there]);
            there
        } else {
            whole
        }
    } else {
        let more = there.min(GROUP_BYTES - rest.len());
        rest.extend_from_slice(&input[..more]);
        if rest.len() == GROUP_BYTES || more == *left {
            put_base64(rest, out);
            rest.clear();
        }
        more
    };
    input.advance(read);
    *left -= read;
    read
}

fn put_base64(bytes: &[u8], out: &mut BytesMut) {
    let begin = out.len();
    out.put_bytes(0, bytes.len().div_ceil(GROUP_BYTES) * 4);
    STANDARD.encode_slice(bytes, &mut out[begin..]).expect("there is room for every group");
}

#[cfg(test)]
mod tests;
