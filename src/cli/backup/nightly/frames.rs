//! Carries a stream in a login that goes on afterwards.
//!
//! ```text
//! | len 4 | bytes | len 4 | bytes | ... | 0 |
//! ```

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};

/// The length of the pipes through which a stream passes: one block.
pub(super) const PIPE_LEN: usize = 4 << 20;
/// The bytes that are passed on at a time.
pub(super) const PIECE_LEN: usize = 1 << 20;

/// Writes a frame. An empty one ends the stream.
pub(super) async fn write(output: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    output.write_u32_le(u32::try_from(bytes.len()).map_err(io::Error::other)?).await?;
    output.write_all(bytes).await
}

/// Passes a stream on. Reads it to its end also if the reader of `output` leaves.
pub(super) async fn read(input: &mut (impl AsyncRead + Unpin), mut output: DuplexStream) -> io::Result<()> {
    let mut piece = vec![0; PIECE_LEN];
    let mut is_wanted = true;
    while let mut left @ 1.. = input.read_u32_le().await? as usize {
        while left > 0 {
            let len = input.read(&mut piece[..left.min(PIECE_LEN)]).await?;
            if len == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            is_wanted = is_wanted && output.write_all(&piece[..len]).await.is_ok();
            left -= len;
        }
    }
    Ok(())
}
