//! The gateway's decoders as functions for a fuzzer, with valid inputs. The program never calls them.

use bytes::Bytes;

use crate::bucket::Key;
use crate::head;
use crate::protocol::chunks::Chunks;
use crate::protocol::conditions::{self, Conditions};
use crate::protocol::request::Request;
use crate::protocol::signature::{Chain, Signature};
use crate::protocol::xml::{Element, Xml};
use crate::types::Timestamp;

/// A URI, and a line for each header. No input has a valid signature, and a range lies in its object.
pub fn request(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    let builder = hyper::Request::builder().uri(text.lines().next().unwrap_or_default());
    let headers = text.lines().skip(1).filter_map(|line| line.split_once(": "));
    let Ok(request) = headers.fold(builder, |all, (name, value)| all.header(name, value)).body(()) else {
        return;
    };
    let Ok(mut request) = Request::new(request.into_parts().0, "localhost") else { return };
    assert!(Signature::of(&request, 0).and_then(|signature| signature.verify(&request, "secret")).is_err());
    if let Ok(Key { names, is_dir }) = Key::new(&request.key) {
        let path = Vec::from_iter(names.iter().map(ToString::to_string)).join("/");
        assert_eq!(path + if is_dir { "/" } else { "" }, request.key);
    }
    if let Ok(Some(range)) = conditions::range(&request, 100, "e", Timestamp(0)) {
        assert!(range.start < range.end && range.end <= 100);
    }
    // These may fail, but not panic.
    let _ = (
        request.restore_headers(),
        head::headers_of(&request),
        Conditions::of(&request, "").require("e", Timestamp(0)),
    );
}

/// Inputs for [`request`].
#[must_use]
pub fn request_seeds() -> Vec<Vec<u8>> {
    let (credential, time) = ("Credential=ID/19700101/r/s3/aws4_request", "19700101T000000Z");
    let in_header = format!(
        "/b/a%20b/c?partNumber=1\nhost: h\nrange: bytes=5-700\nif-match: \"e\", *\nx-amz-date: {time}\n\
         x-amz-content-sha256: UNSIGNED-PAYLOAD\ncontent-encoding: gzip, aws-chunked\n\
         authorization: AWS4-HMAC-SHA256 {credential}, SignedHeaders=host;x-amz-date, Signature=00"
    );
    let in_query = format!(
        "/d/?X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-{credential}&X-Amz-Date={time}&X-Amz-Expires=9\
         &X-Amz-SignedHeaders=host&X-Amz-Signature=00&x-amz-meta-a=b\nhost: b.localhost:9\nrange: bytes=-3\n\
         if-modified-since: Thu, 01 Jan 1970 00:00:00 GMT"
    );
    vec![in_header.into(), in_query.into()]
}

/// A chunked body means the same however the network cuts it.
pub fn chunks(input: &[u8]) {
    let decode = |piece_len: usize, chain| {
        let (mut chunks, mut all) = (Chunks::new(chain), Vec::new());
        for mut piece in input.chunks(piece_len).map(Bytes::copy_from_slice) {
            while !piece.is_empty() {
                all.extend_from_slice(&chunks.take(&mut piece).ok()?);
            }
        }
        Some((all, chunks.end(Some("x-amz-checksum-crc32")).ok()?))
    };
    assert_eq!(decode(1, None), decode(usize::MAX, None));
    assert_eq!(decode(7, Some(Chain::new("secret", "time", "scope"))), None);
}

/// Inputs for [`chunks`].
#[must_use]
pub fn chunks_seeds() -> Vec<Vec<u8>> {
    let body = |end| {
        format!("3{end}\r\na\r\n\r\nA{end}\r\n0123456789\r\n0{end}\r\nx-amz-checksum-crc32:AAAAAA==\r\n\r\n")
    };
    vec![body("").into(), body(";chunk-signature=00").into()]
}

/// A document is read or refused, and any text stays text in an answer.
pub fn xml(input: &[u8]) {
    assert!(Element::parse(input, "Delete").ok().is_none_or(|top| top.name == "Delete"));
    let text = String::from_utf8_lossy(input).replace('\0', "");
    let again = Element::parse(Xml::new("A").add("Key", &text).finish().as_bytes(), "A").ok();
    assert_eq!(again.as_ref().and_then(|top| top.get("Key")), Some(text.as_str()));
}

/// Inputs for [`xml`].
#[must_use]
pub fn xml_seeds() -> Vec<Vec<u8>> {
    let written = Xml::new("Delete").open("Object").add("Key", "<a&\n>").finish();
    vec![written.into(), "<Delete><!-- a --><Quiet/><s:Key b='c'><![CDATA[<]]>&#x41;</s:Key></Delete>".into()]
}
