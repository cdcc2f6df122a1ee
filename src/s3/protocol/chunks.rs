//! Decodes an `aws-chunked` body.
//!
//! ```text
//! LENGTH[;chunk-signature=HEX] \r\n BYTES \r\n     any number of times
//! 0[;chunk-signature=HEX] \r\n
//! [x-amz-checksum-NAME:VALUE \r\n [x-amz-trailer-signature:HEX \r\n]] \r\n
//! ```
//!
//! Holds: only one line is kept in memory. So bytes pass before their signature is verified, and count only
//! once [`Chunks::end`] has succeeded.

use bytes::Bytes;
use ring::digest::{Context, SHA256};

use super::error::{Code, Result};
use super::signature::Chain;

/// Most bytes between two chunks, or after the last one.
const FRAMING_MAX: usize = 512;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Next {
    Length,
    /// So many bytes of a chunk, and the end of their line.
    Data(u64),
    Trailer,
}

pub(crate) struct Chunks {
    next: Next,
    line: Vec<u8>,
    /// `None` if the chunks are not signed.
    chain: Option<Chain>,
    hash: Context,
    signature: String,
}

impl Chunks {
    pub(crate) fn new(chain: Option<Chain>) -> Self {
        Self {
            next: Next::Length,
            line: Vec::new(),
            chain,
            hash: Context::new(&SHA256),
            signature: String::new(),
        }
    }

    /// Takes at least one byte from the start of `input`. Returns those that belong to the object.
    pub(crate) fn take(&mut self, input: &mut Bytes) -> Result<Bytes> {
        if let Next::Data(left @ 1..) = self.next {
            let data = input.split_to(input.len().min(usize::try_from(left).unwrap_or(usize::MAX)));
            self.next = Next::Data(left - data.len() as u64);
            if self.chain.is_some() {
                self.hash.update(&data);
            }
            return Ok(data);
        }
        let len = input.iter().position(|byte| *byte == b'\n').map_or(input.len(), |at| at + 1);
        require(self.line.len() + len <= FRAMING_MAX)?;
        self.line.extend_from_slice(&input.split_to(len));
        if self.next != Next::Trailer && self.line.ends_with(b"\r\n") {
            let line = std::mem::take(&mut self.line);
            self.next = self.after(&String::from_utf8_lossy(&line[..line.len() - 2]))?;
        }
        Ok(Bytes::new())
    }

    fn after(&mut self, line: &str) -> Result<Next> {
        if self.next != Next::Length {
            require(line.is_empty())?;
            return self.verify().map(|()| Next::Length);
        }
        let (len, signature) = line.split_once(";chunk-signature=").unwrap_or((line, ""));
        signature.clone_into(&mut self.signature);
        match u64::from_str_radix(len, 16) {
            Ok(0) => self.verify().map(|()| Next::Trailer),
            len => require(len.is_ok()).map(|()| Next::Data(len.unwrap_or_default())),
        }
    }

    fn verify(&mut self) -> Result<()> {
        let Some(chain) = &mut self.chain else { return Ok(()) };
        chain.verify_chunk(std::mem::replace(&mut self.hash, Context::new(&SHA256)).finish(), &self.signature)
    }

    /// Ends the body. Returns the value of the trailer that the request has announced.
    pub(crate) fn end(mut self, announced: Option<&str>) -> Result<Option<String>> {
        require(self.next == Next::Trailer)?;
        let text = String::from_utf8_lossy(&self.line);
        let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
        let mut field = |wanted: &str| match lines.next().and_then(|line| line.split_once(':')) {
            Some((name, value)) if name.eq_ignore_ascii_case(wanted) => Ok(value.trim().to_owned()),
            _ => Err(Code::MalformedTrailerError.because(format!("the trailer lacks {wanted}"))),
        };
        let value = announced.map(&mut field).transpose()?;
        if let (Some(chain), Some(name), Some(value)) = (&mut self.chain, announced, &value) {
            chain.verify_trailer(&format!("{name}:{value}\n"), &field("x-amz-trailer-signature")?)?;
        }
        Code::MalformedTrailerError
            .unless(lines.next().is_none(), "the body goes on after its last chunk")?;
        Ok(value)
    }
}

fn require(holds: bool) -> Result<()> {
    Code::IncompleteBody.unless(holds, "the chunks of the body do not have the lengths that they announce")
}
