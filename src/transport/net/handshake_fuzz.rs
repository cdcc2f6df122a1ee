//! Lets a fuzzer feed bytes to both ends of a handshake. See `src/fuzz`.

use rustls::{ClientConnection, Connection, ServerConnection};
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;

use super::handshake;
use super::keys::{Key, server_name};
use super::pipe::Pipe;
use super::stream::Stream;

/// The maximum input length. It is more than any handshake needs, and fits into the buffer of a socket.
const INPUT_LEN_MAX: usize = 20 << 10;

/// Sends `input` to the serving end and to the calling end of a handshake. Neither end may accept the sender:
/// even bytes recorded from a real handshake do not prove that the sender has a key.
pub fn both_ends(key: &Key, input: &[u8]) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build();
    runtime.expect("a runtime can be made").block_on(async {
        for is_caller in [false, true] {
            let (ours, mut theirs) = UnixStream::pair().expect("two sockets can be made");
            theirs.write_all(&input[..input.len().min(INPUT_LEN_MAX)]).await.expect("the socket is open");
            theirs.shutdown().await.expect("the socket is open");
            let pipe = &mut Pipe::new(Stream::Unix(ours));
            if is_caller {
                assert!(handshake::call(pipe, key).await.is_err());
            } else {
                assert!(!matches!(handshake::answer(pipe, key).await, Ok(Some(_))));
            }
        }
    });
}

/// The bytes that each end sends during one handshake between two holders of `key`.
pub fn recorded(key: &Key) -> Vec<Vec<u8>> {
    let contents = key.contents();
    let caller = ClientConnection::new(contents.calling.clone(), server_name()).expect("the key is valid");
    let server = ServerConnection::new(contents.serving.clone()).expect("the key is valid");
    let mut ends: [Connection; 2] = [caller.into(), server.into()];
    let mut sent = vec![Vec::new(); 2];
    for (from, to) in [(0, 1), (1, 0), (0, 1)] {
        let before = sent[from].len();
        while ends[from].wants_write() {
            ends[from].write_tls(&mut sent[from]).expect("a vector takes all bytes");
        }
        let mut flight = &sent[from][before..];
        while !flight.is_empty() {
            ends[to].read_tls(&mut flight).expect("the handshake is short");
            ends[to].process_new_packets().expect("the key is valid");
        }
    }
    assert!(!ends.iter().any(|end| end.is_handshaking()), "the server has asked for another key share");
    sent
}
