//! Passes an answer's text on in chunks, so that a long list is never in memory as text.

use std::fmt;
use std::io::{self, BufWriter, Write};

/// The capacity of a pipe on Linux.
const CHUNK_BYTES: usize = 64 << 10;

/// A buffered output. After an error it discards all text, and [`Sink::finish`] reports that error.
pub(super) struct Sink<'a> {
    buffer: BufWriter<&'a mut dyn Write>,
    result: io::Result<()>,
}

impl<'a> Sink<'a> {
    pub(super) fn new(output: &'a mut dyn Write) -> Self {
        Self { buffer: BufWriter::with_capacity(CHUNK_BYTES, output), result: Ok(()) }
    }

    pub(super) fn put(&mut self, text: impl AsRef<[u8]>) {
        if self.result.is_ok() {
            self.result = self.buffer.write_all(text.as_ref());
        }
    }

    /// Lets `write!` and `writeln!` use this output.
    pub(super) fn write_fmt(&mut self, text: fmt::Arguments<'_>) {
        if self.result.is_ok() {
            self.result = self.buffer.write_fmt(text);
        }
    }

    /// Writes the rest of the text.
    ///
    /// # Errors
    /// Fails if any write has failed.
    pub(super) fn finish(mut self) -> io::Result<()> {
        self.result?;
        self.buffer.flush()
    }
}
