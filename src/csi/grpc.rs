//! Unary calls of gRPC on one connection: one message in, one message or a status out.
//!
//! Holds: a call runs to its end even if its caller leaves, so a long clone survives the timeouts of
//! Kubernetes. The number of open streams, and the length and time of a request, are bounded.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use futures::future::BoxFuture;
use h2::RecvStream;
use h2::server::SendResponse;
use http::{HeaderMap, HeaderValue, Request, Response};
use tokio::io::{AsyncRead, AsyncWrite};

use super::status::{Code, Status};
use crate::runtime;

/// CSI limits each of the few maps in a request to 4 KiB.
const REQUEST_LEN_MAX: u32 = 64 << 10;
/// The provisioner of Kubernetes has 100 workers.
const STREAMS_MAX: u32 = 256;
/// Callers are on this machine, and send a request at once.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Callers limit the length of headers.
const MESSAGE_CHARS_MAX: usize = 500;

pub trait GrpcService: Send + Sync {
    fn call<'a>(&'a self, path: &'a str, request: Bytes) -> BoxFuture<'a, Result<Vec<u8>, Status>>;
}

/// Serves a connection until it ends.
pub async fn serve(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    service: Arc<dyn GrpcService>,
) -> Result<(), h2::Error> {
    let mut builder = h2::server::Builder::new();
    builder.max_concurrent_streams(STREAMS_MAX).max_header_list_size(REQUEST_LEN_MAX);
    let mut connection = builder.handshake(stream).await?;
    while let Some((request, respond)) = connection.accept().await.transpose()? {
        runtime::spawn("csi-call", answer(service.clone(), request, respond)).detach();
    }
    Ok(())
}

async fn answer(service: Arc<dyn GrpcService>, request: Request<RecvStream>, respond: SendResponse<Bytes>) {
    let (head, body) = request.into_parts();
    let call = head.uri.path();
    let received = runtime::timeout(REQUEST_TIMEOUT, receive(body)).await;
    let answer = match received {
        Ok(Ok(message)) => service.call(call, message).await,
        Ok(Err(status)) => Err(status),
        Err(_) => Err(Code::InvalidArgument.because("the request does not end")),
    };
    if let Err(Status { code, message }) = &answer {
        logs::warn!(call, ?code, reason = ?message, "a call has failed");
    }
    if let Err(error) = send(respond, answer) {
        logs::debug!(call, %error, "the caller has left");
    }
}

async fn receive(mut body: RecvStream) -> Result<Bytes, Status> {
    let mut frame = BytesMut::new();
    let broken = |error: h2::Error| Code::InvalidArgument.because(error);
    while let Some(data) = body.data().await.transpose().map_err(broken)? {
        if frame.len() + data.len() > REQUEST_LEN_MAX as usize {
            return Err(Code::ResourceExhausted.because("a request has at most 64 KiB"));
        }
        frame.extend_from_slice(&data);
        body.flow_control().release_capacity(data.len()).map_err(broken)?;
    }
    match (frame.try_get_u8(), frame.try_get_u32()) {
        (Ok(0), Ok(len)) if len as usize == frame.len() => Ok(frame.freeze()),
        (Ok(1), _) => Err(Code::Unimplemented.because("send the request without compression")),
        _ => Err(Code::InvalidArgument.because("the request is not one message of gRPC")),
    }
}

fn send(mut respond: SendResponse<Bytes>, answer: Result<Vec<u8>, Status>) -> Result<(), h2::Error> {
    let mut response = Response::new(());
    let mut trailers = HeaderMap::new();
    response.headers_mut().insert("content-type", HeaderValue::from_static("application/grpc"));
    trailers.insert("grpc-status", answer.as_ref().map_or_else(|status| status.code as u16, |_| 0).into());
    match answer {
        Ok(message) => {
            let len = u32::try_from(message.len()).map_err(|_| h2::Reason::INTERNAL_ERROR)?;
            let mut stream = respond.send_response(response, false)?;
            stream.send_data([&[0][..], &len.to_be_bytes(), &message].concat().into(), false)?;
            stream.send_trailers(trailers)
        }
        Err(status) => {
            trailers.insert("grpc-message", escape(&status.message));
            response.headers_mut().extend(trailers);
            respond.send_response(response, true).map(drop)
        }
    }
}

fn escape(message: &str) -> HeaderValue {
    let message: String = message.chars().take(MESSAGE_CHARS_MAX).collect();
    let escaped = message.trim().bytes().map(|byte| match byte {
        b' '..=b'~' if byte != b'%' => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    });
    HeaderValue::try_from(escaped.collect::<String>()).expect("printable ASCII")
}
