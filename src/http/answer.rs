//! Responses: JSON, and errors as `{"code":..,"error":..,"hint":..}`.

use axum::body::Body;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;

use crate::wire::status::StatusError;

/// The error codes of the HTTP server. They count up from 2901, within the range for connections and HTTP
/// (2xxx).
pub(super) mod code {
    pub(in crate::http) const NO_SUCH_PAGE: u16 = 2901;
    pub(in crate::http) const METHOD: u16 = 2902;
    pub(in crate::http) const BUSY: u16 = 2903;
    pub(in crate::http) const TIMED_OUT: u16 = 2904;
    pub(in crate::http) const BAD_QUERY: u16 = 2905;
    pub(in crate::http) const TOO_LONG: u16 = 2906;
    pub(in crate::http) const INTERNAL: u16 = 2907;
    pub(in crate::http) const FOREIGN: u16 = 2908;
    pub(in crate::http) const NEEDS_TLS: u16 = 2909;
    pub(in crate::http) const NEEDS_LOGIN: u16 = 2910;
}

/// A response with `value` as JSON.
pub(super) fn json<T: Serialize>(status: StatusCode, value: &T) -> Response {
    match serde_json::to_vec_pretty(value) {
        Ok(mut body) => {
            body.push(b'\n');
            text(status, "application/json", body)
        }
        Err(e) => {
            logs::error!(error = %e, "cannot encode the status as JSON");
            let body = format!(
                "{{\"code\":{},\"error\":\"the answer cannot be encoded as JSON\",\"hint\":\"\"}}\n",
                code::INTERNAL
            );
            text(StatusCode::INTERNAL_SERVER_ERROR, "application/json", body)
        }
    }
}

/// A response with a body of the given content type.
pub(super) fn text(status: StatusCode, kind: &'static str, body: impl Into<Body>) -> Response {
    let headers = [(header::CONTENT_TYPE, HeaderValue::from_static(kind))];
    (status, headers, body.into()).into_response()
}

/// A response for an error, with the HTTP status that the error names.
pub(super) fn error(e: &StatusError) -> Response {
    json(StatusCode::from_u16(e.http).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR), e)
}

/// A response for an error that the HTTP code finds itself, such as a bad request.
pub(super) fn refuse(
    http: StatusCode,
    code: u16,
    what: impl Into<String>,
    hint: impl Into<String>,
) -> Response {
    error(&StatusError { code, error: what.into(), hint: hint.into(), http: http.as_u16() })
}
