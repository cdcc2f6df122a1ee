//! Spells the names of headers as S3 does. HTTP allows any case, but some clients search for `ETag`.
//!
//! hyper writes names in small letters, unless the answer has the extension in which hyper notes the
//! spelling of a request. That type is private, so a made-up request provides it.

use std::convert::Infallible;
use std::future::ready;
use std::io;
use std::sync::Arc;

use hyper::body::Incoming;
use hyper::http::Extensions;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;

use super::response::ResponseBody;

/// Names that begin with `x-amz-` have small letters in S3 too.
const NAMES: [&str; 15] = [
    "Accept-Ranges",
    "Cache-Control",
    "Connection",
    "Content-Disposition",
    "Content-Encoding",
    "Content-Language",
    "Content-Length",
    "Content-Range",
    "Content-Type",
    "Date",
    "ETag",
    "Expires",
    "Last-Modified",
    "Location",
    "Vary",
];

/// The extensions for each answer.
pub(crate) async fn extensions() -> io::Result<Extensions> {
    let head = format!("GET / HTTP/1.1\r\n{}: 0\r\n\r\n", NAMES.join(": 0\r\n"));
    let (mut near, far) = tokio::io::duplex(4096);
    near.write_all(head.as_bytes()).await?;
    let parsed = Arc::new(Mutex::new(Extensions::new()));
    let place = parsed.clone();
    let service = service_fn(move |request: hyper::Request<Incoming>| {
        *place.lock() = request.into_parts().0.extensions;
        ready(Ok::<_, Infallible>(hyper::Response::new(ResponseBody::default())))
    });
    let mut builder = http1::Builder::new();
    builder.preserve_header_case(true).keep_alive(false).header_read_timeout(None);
    builder.serve_connection(TokioIo::new(far), service).await.map_err(io::Error::other)?;
    Ok(std::mem::take(&mut *parsed.lock()))
}
