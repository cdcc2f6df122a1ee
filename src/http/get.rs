//! One bounded HTTP/1.1 GET, for `pohmelfs health` and for tests: no keep-alive, no redirects, no TLS.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::runtime;

/// Longest response that is read: more than the metrics of a large server.
const ANSWER_LEN_MAX: u64 = 16 << 20;

/// Why there is no response.
#[derive(Debug, thiserror::Error)]
pub enum GetError {
    /// Nothing accepts connections at the address.
    #[error("cannot connect to {address}: {source}")]
    Connect {
        /// The address.
        address: String,
        /// The error of the operating system.
        source: std::io::Error,
    },
    /// The connection was lost.
    #[error("lost the connection to {address}: {source}")]
    Broken {
        /// The address.
        address: String,
        /// The error of the operating system.
        source: std::io::Error,
    },
    /// The response took too long.
    #[error("no answer from {address} within {} ms", .after.as_millis())]
    TimedOut {
        /// The address.
        address: String,
        /// The timeout.
        after: Duration,
    },
    /// The response is not HTTP.
    #[error(
        "{address} is not an HTTP address: give the address from `http_listen` in the server's configuration"
    )]
    NotHttp {
        /// The address.
        address: String,
    },
}

/// Sends `GET target` to `address` (HOST:PORT); returns the status code and the body.
///
/// # Errors
/// [`GetError`]. A status code other than 200 is not an error.
pub async fn get(address: &str, target: &str, timeout: Duration) -> Result<(u16, Vec<u8>), GetError> {
    runtime::timeout(timeout, exchange(address, target))
        .await
        .unwrap_or_else(|_| Err(GetError::TimedOut { address: address.to_owned(), after: timeout }))
}

async fn exchange(address: &str, target: &str) -> Result<(u16, Vec<u8>), GetError> {
    let connect = |source| GetError::Connect { address: address.to_owned(), source };
    let broken = |source| GetError::Broken { address: address.to_owned(), source };
    let addresses = tokio::net::lookup_host(address).await.map_err(connect)?.collect();
    let mut stream = runtime::connect_any(addresses, TcpStream::connect).await.map_err(connect)?;
    let request = format!("GET {target} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.map_err(broken)?;
    let mut answer = Vec::new();
    stream.take(ANSWER_LEN_MAX).read_to_end(&mut answer).await.map_err(broken)?;
    parse(&answer).ok_or_else(|| GetError::NotHttp { address: address.to_owned() })
}

/// Parses `HTTP/1.1 200 OK`, headers, an empty line, and the body, which ends with the connection. Our
/// servers never send chunks.
fn parse(answer: &[u8]) -> Option<(u16, Vec<u8>)> {
    let end = answer.windows(4).position(|w| w == b"\r\n\r\n")?;
    let head = std::str::from_utf8(&answer[..end]).ok()?;
    let code = head.strip_prefix("HTTP/1.")?.split(' ').nth(1)?.parse().ok()?;
    Some((code, answer[end + 4..].to_vec()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_http_responses_are_parsed() {
        assert_eq!(parse(b"HTTP/1.1 503 No\r\nA: b\r\n\r\n{}"), Some((503, b"{}".to_vec())));
        assert_eq!(parse(b"POHM\0\0\0\0"), None);
        assert_eq!(parse(b"HTTP/1.1 abc\r\n\r\n"), None);
        assert_eq!(parse(b""), None);
    }
}
