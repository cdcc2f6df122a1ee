//! An answer: status, headers, and bytes that are at hand or still coming.

use std::fmt::Display;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use hyper::{HeaderMap, StatusCode};
use tokio::sync::mpsc;

use super::error::{Error, Result};
use super::request::header;
use super::xml::Xml;

#[derive(Default)]
pub(crate) struct Response {
    pub(crate) status: u16,
    pub(crate) headers: HeaderMap,
    pub(crate) payload: ResponseBody,
}

#[derive(Default)]
pub(crate) struct ResponseBody {
    pub(crate) first: Bytes,
    /// An error in here breaks the connection.
    pub(crate) rest: Option<mpsc::Receiver<Result<Bytes>>>,
}

impl Response {
    pub(crate) fn empty(status: u16) -> Self {
        Self { status, ..Self::default() }
    }

    pub(crate) fn xml(xml: &mut Xml) -> Self {
        let payload = ResponseBody { first: xml.finish().into(), rest: None };
        Self { payload, ..Self::empty(200) }.with("content-type", "application/xml")
    }

    pub(crate) fn error(error: &Error, request_id: &str) -> Self {
        let mut xml = Xml::new("Error");
        xml.add("Code", format!("{:?}", error.code))
            .add("Message", &error.message)
            .add("RequestId", request_id);
        if let Some((range, size)) = error.missed.as_deref() {
            xml.add("RangeRequested", range).add("ActualObjectSize", size);
        }
        let response = Self { status: error.code.status(), ..Self::xml(&mut xml) };
        error
            .headers
            .iter()
            .fold(response, |response, (name, value)| response.with(name, value))
            .with_some("content-range", error.missed.as_deref().map(|(_, size)| format!("bytes */{size}")))
    }

    /// Sets a header. Texts of users are checked when they come in, so only a damaged note is left out.
    pub(crate) fn with(mut self, name: &str, value: impl Display) -> Self {
        if let Ok((name, value)) = header(name, &value.to_string()) {
            self.headers.insert(name, value);
        }
        self
    }

    pub(crate) fn with_some(self, name: &str, value: Option<impl Display>) -> Self {
        value.into_iter().fold(self, |response, value| response.with(name, value))
    }

    pub(crate) fn finish(self) -> hyper::Response<ResponseBody> {
        let mut response = hyper::Response::new(self.payload);
        *response.status_mut() =
            StatusCode::from_u16(self.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        *response.headers_mut() = self.headers;
        response
    }
}

impl hyper::body::Body for ResponseBody {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>>>> {
        if !self.first.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut self.first)))));
        }
        self.rest.as_mut().map_or(Poll::Ready(None), |rest| rest.poll_recv(cx).map_ok(Frame::data))
    }

    fn is_end_stream(&self) -> bool {
        self.first.is_empty() && self.rest.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        if self.rest.is_some() { SizeHint::new() } else { SizeHint::with_exact(self.first.len() as u64) }
    }
}
