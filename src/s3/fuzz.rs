//! The gateway's decoders as functions for a fuzzer, with valid inputs. The program never calls them.

use std::time::Duration;

use bytes::Bytes;
use data_encoding::BASE64;
use jiff::SignedDuration;

use crate::bucket::ValidKey;
use crate::calls::lifecycle::Lifecycle;
use crate::calls::{encryption, versioning};
use crate::head::{self, ObjectHead, Upload};
use crate::object_age::Ages;
use crate::protocol::checksum::Algorithm;
use crate::protocol::chunks::Chunks;
use crate::protocol::conditions::{self, Conditions};
use crate::protocol::dates::{
    exact_time, header_time, parse_condition, parse_iso, parse_retention, parse_signed, xml_time,
};
use crate::protocol::form::{Fields, Form};
use crate::protocol::form_policy::FormPolicy;
use crate::protocol::request::S3Request;
use crate::protocol::signature::{Chain, FormSignature, Signature};
use crate::protocol::xml::{Element, Xml};
use crate::protocol::{bucket_policy, lifecycle, lock, version_id};
use crate::types::object_versions::{DefaultRetention, LockMode, Period, Retention};
use crate::types::{Timestamp, codec};

/// A URI, and a line for each header. No input has a valid signature, and a range lies in its object.
pub fn request(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    let builder = hyper::Request::builder().uri(text.lines().next().unwrap_or_default());
    let headers = text.lines().skip(1).filter_map(|line| line.split_once(": "));
    let Ok(request) = headers.fold(builder, |all, (name, value)| all.header(name, value)).body(()) else {
        return;
    };
    let Ok(mut request) = S3Request::new(request.into_parts().0, "localhost") else { return };
    assert!(Signature::of(&request, 0).and_then(|signature| signature.verify(&request, "secret")).is_err());
    assert!(crate::protocol::signature_v2::verify(&mut request, "secret", 0).is_err());
    if let Ok(ValidKey { names, is_dir }) = ValidKey::new(&request.key) {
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
        lock::in_headers(|name| request.header(name)),
        lock::bypasses(&request),
        request.param("versionId").map(version_id::parse),
        Conditions::of(&request, "").require("e", Timestamp(0)),
    );
}

/// Inputs for [`request`].
#[must_use]
pub fn request_seeds() -> Vec<Vec<u8>> {
    let credential = "Credential=ID/19700101/r/s3/aws4_request";
    let time = "19700101T000000Z";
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
    let locked = "/b/k?versionId=000000000000000000000000000004f2\nhost: h\n\
                  x-amz-object-lock-mode: COMPLIANCE\nx-amz-object-lock-legal-hold: ON\n\
                  x-amz-object-lock-retain-until-date: 2100-01-31T12:00:00Z\n\
                  x-amz-bypass-governance-retention: true";
    vec![in_header.into(), in_query.into(), locked.into()]
}

/// A date means the same wherever it is accepted, and comes back from each form in which it is written.
pub fn dates(input: &[u8]) {
    const SECOND: SignedDuration = SignedDuration::from_secs(1);
    const NOW: Timestamp = Timestamp(1_800_000_000 * Timestamp::NANOS);
    let text = String::from_utf8_lossy(input);
    let condition = parse_condition(&text, NOW);
    let retention = parse_retention(&text);
    if let Some(date) = parse_iso(&text) {
        assert_eq!(condition, Some(date));
        let may_be_leap_second = text.contains(":60");
        assert!(retention == Some(date) || (may_be_leap_second && retention == Some(date + SECOND)));
    }
    // A request from before the epoch is refused as too old, so the form of its date does not matter.
    if let Some(signed) = parse_signed(&text).filter(|(_, seconds)| *seconds >= 0) {
        assert_eq!(parse_signed(&signed.0).as_ref(), Some(&signed));
    }
    for date in [condition, retention].into_iter().flatten() {
        let Ok(at) = date.as_nanos().try_into().map(Timestamp) else { continue };
        assert_eq!(parse_retention(&exact_time(at)), Some(date));
        let whole_seconds = Some(SignedDuration::from_secs(at.0.div_euclid(1_000_000_000)));
        assert_eq!(parse_condition(&header_time(at).to_string(), NOW), whole_seconds);
        assert_eq!(parse_iso(&xml_time(at)), whole_seconds);
    }
}

/// Inputs for [`dates`].
#[must_use]
pub fn dates_seeds() -> Vec<Vec<u8>> {
    let all = [
        "2100-01-31T12:00:00.123456789Z",
        "1969-12-31T23:59:59.5Z",
        "9999-12-31T23:59:59-01:00",
        "2030-06-30T23:59:60Z",
        "1994-11-6T8:49:37 +0100",
        "1994-11-06 08:49:37",
        "19941106T084937Z",
        "Sun, 06 Nov 1994 09:49:37 +0100",
        "Sunday, 06-Nov-94 08:49:37 GMT",
        "Sun Nov  6 08:49:37 1994",
    ];
    all.map(Vec::from).into()
}

/// A chunked body means the same however the network cuts it.
pub fn chunks(input: &[u8]) {
    let decode = |piece_len: usize, chain| {
        let mut chunks = Chunks::new(chain);
        let mut all = Vec::new();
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
    drop(Element::parse(input, versioning::ROOT).map(|top| versioning::wanted_state(&top)));
    drop(Element::parse(input, encryption::ROOT).map(|top| encryption::check_default(&top)));
    assert!(Element::parse(input, "Delete").ok().is_none_or(|top| top.name == "Delete"));
    let text = String::from_utf8_lossy(input).replace('\0', "");
    let again = Element::parse(Xml::new("A").add("Key", &text).finish().as_bytes(), "A").ok();
    assert_eq!(again.as_ref().and_then(|top| top.get("Key")), Some(text.as_str()));
}

/// Inputs for [`xml`].
#[must_use]
pub fn xml_seeds() -> Vec<Vec<u8>> {
    let written = Xml::new("Delete").open("Object").add("Key", "<a&\n>").finish();
    let versions = Xml::new(versioning::ROOT).add("Status", "Enabled").add("MfaDelete", "Disabled").finish();
    let cipher = Xml::new(encryption::ROOT)
        .open("Rule")
        .open("ApplyServerSideEncryptionByDefault")
        .add("SSEAlgorithm", "AES256")
        .finish();
    vec![
        written.into(),
        versions.into(),
        cipher.into(),
        "<Delete><!-- a --><Quiet/><s:Key b='c'><![CDATA[<]]>&#x41;</s:Key></Delete>".into(),
    ]
}

/// A form means the same however the network cuts it, and no input has a valid signature.
pub fn form(input: &[u8]) {
    let decode = |piece_len: usize| {
        let mut form = Form::new("multipart/form-data; boundary=B").ok()?;
        let mut file = Vec::new();
        for piece in input.chunks(piece_len) {
            form.push(Bytes::copy_from_slice(piece)).ok()?;
            file.extend_from_slice(&form.take());
        }
        form.end().ok().map(|()| (form.fields, file))
    };
    let whole = decode(usize::MAX);
    assert_eq!(decode(1 + input.len() % 7), whole);
    let (fields, _) = whole.unwrap_or_default();
    assert!(FormSignature::of(&fields).and_then(|signature| signature.verify("secret")).is_err());
}

/// Inputs for [`form`].
#[must_use]
pub fn form_seeds() -> Vec<Vec<u8>> {
    let part = |(name, value): (&str, &str)| {
        format!("--B\r\nContent-Disposition: form-data; name=\"{name}\"; filename=\"a\"\r\n\r\n{value}\r\n")
    };
    let form = |signature: &str| {
        let fields = format!("{signature}&Key=k/${{filename}}&policy=e30=&file=1\r\n--\r2&submit=");
        (String::from_iter(fields.split('&').filter_map(|pair| pair.split_once('=')).map(part)) + "--B--\r\n")
            .into()
    };
    let newer = "x-amz-algorithm=AWS4-HMAC-SHA256&x-amz-credential=ID/19700101/r/s3/aws4_request\
                 &x-amz-date=19700101T000000Z&x-amz-signature=00";
    vec![form("AWSAccessKeyId=ID&signature=AA=="), form(newer)]
}

/// The policy of a bucket fits no other bucket. That of a form ends, and admits no field that it lacks.
pub fn policy(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    assert!(bucket_policy::patterns(&text, "b").is_err() || bucket_policy::patterns(&text, "bb").is_err());
    let Ok(policy) = FormPolicy::parse(&BASE64.encode(input)) else { return };
    let mut fields = Fields::from([("key".into(), "k/a".into())]);
    assert!(!policy.lengths.is_empty() && policy.admit("b", &fields, i64::MAX).is_err());
    if policy.admit("b", &fields, 0).is_ok() {
        fields.insert("a".repeat(input.len()), String::new());
        assert!(policy.admit("b", &fields, 0).is_err());
    }
}

/// Inputs for [`policy`].
#[must_use]
pub fn policy_seeds() -> Vec<Vec<u8>> {
    let of_bucket = r#"{"Version":"2012-10-17","Statement":[{"Sid":"","Effect":"Allow",
        "Principal":{"AWS":"*"},"Action":"s3:GetObject","Resource":["arn:aws:s3:::b/k/*"]}]}"#;
    let of_form = r#"{"expiration":"2030-01-31T12:00:00Z","conditions":[{"bucket":"b"},
        ["starts-with","$key","k/"],["eq","$acl",""],["content-length-range",1,"99"]]}"#;
    vec![of_bucket.into(), of_form.into()]
}

/// Lifecycle rules come back as they were put.
pub fn rules(input: &[u8]) {
    let parse = |bytes: &[u8]| lifecycle::parse(&Element::parse(bytes, lifecycle::ROOT).ok()?).ok();
    if let Some(rules) = parse(input)
        && !input.contains(&0)
    {
        assert_eq!(parse(lifecycle::document(&rules).finish().as_bytes()), Some(rules));
    }
}

/// Inputs for [`rules`].
#[must_use]
pub fn rules_seeds() -> Vec<Vec<u8>> {
    let rule = |id: &str, has_filter| {
        let id = id.into();
        let prefix = "tmp/<&".into();
        let expire_days = Some(30);
        let abort_days = Some(1);
        lifecycle::LifecycleRule {
            id,
            is_enabled: true,
            prefix,
            has_filter,
            expire_days,
            abort_days,
            ..Default::default()
        }
    };
    let more = lifecycle::More {
        tags: vec![("k".into(), "v".into()), ("l".into(), String::new())],
        size_above: Some(1),
        size_below: Some(99),
        removes_markers: Some(false),
        noncurrent_days: Some(7),
        kept_count: Some(3),
    };
    let narrow = lifecycle::LifecycleRule { more, abort_days: None, ..rule("narrow", true) };
    vec![lifecycle::document(&[rule("", true), rule("rule-1", false), narrow]).finish().into()]
}

/// The documents of object lock come back as they were put.
pub fn locks(input: &[u8]) {
    let default = |bytes: &[u8]| lock::default_in(&Element::parse(bytes, lock::CONFIGURATION).ok()?).ok();
    if let Some(read) = default(input) {
        assert_eq!(default(lock::configuration(read).finish().as_bytes()), Some(read));
    }
    let retention =
        |bytes: &[u8]| lock::retention_in(&Element::parse(bytes, lock::RETENTION).ok()?).ok().flatten();
    if let Some(read) = retention(input) {
        assert_eq!(retention(lock::retention_document(read).finish().as_bytes()), Some(read));
    }
    let hold = |bytes: &[u8]| lock::hold_in(&Element::parse(bytes, lock::HOLD).ok()?).ok();
    if let Some(read) = hold(input) {
        assert_eq!(hold(lock::hold_document(read).finish().as_bytes()), Some(read));
    }
}

/// Inputs for [`locks`].
#[must_use]
pub fn locks_seeds() -> Vec<Vec<u8>> {
    let documents = [
        lock::configuration(Some(DefaultRetention { mode: LockMode::Governance, period: Period::Days(30) })),
        lock::retention_document(Retention { mode: LockMode::Compliance, until: Timestamp(1 << 61) }),
        lock::hold_document(true),
    ];
    documents.into_iter().map(|mut xml| xml.finish().into_bytes()).collect()
}

/// Each byte is an hour, in which the cluster's clock may jump, and one of two gateways may restart and read
/// that clock. No file gets older than it is, and without a fault none stays younger.
pub fn ages(input: &[u8]) {
    const HOUR: Duration = Duration::from_hours(1);
    let mut clock = Timestamp(0);
    let mut is_faultless = true;
    let mut ages = Ages::new(clock);
    let mut readings = [(clock, 0); 2];
    let mut files = Vec::new();
    for (hour, byte) in (1..100u32).zip(input) {
        clock.0 += crate::object_age::nanos(HOUR * (1 + u32::from(byte >> 2).pow(2)));
        files.push((clock, hour));
        let last = std::mem::replace(&mut readings[usize::from(byte & 1)], (clock, hour));
        let (before, then) = if byte & 2 == 0 { last } else { (clock, hour) };
        ages.advance(before, clock, HOUR * (hour - then));
        is_faultless &= *byte < 2;
        for (time, made) in &files {
            let counted = ages.since(*time);
            let real = HOUR * (hour - made);
            assert!(counted == real || (counted < real && !is_faultless), "{counted:?} of {real:?}");
        }
    }
    let [len, first_len] =
        [ages, Ages::default()].map(|ages| codec::encode(&ages).ok().map(|bytes| bytes.len()));
    assert_eq!(len, first_len);
}

/// Inputs for [`ages`].
#[must_use]
pub fn ages_seeds() -> Vec<Vec<u8>> {
    vec![[0, 1, 1].repeat(4), [0, 2, 1, 200, 1, 7].repeat(7)]
}

/// What a gateway has stored in the cluster is refused, or can be used and stored again.
pub fn notes(input: &[u8]) {
    if let Ok(head) = codec::decode::<ObjectHead>(input) {
        drop((head.checksum_text(), head.source_of_part(), head.seen()));
        assert!(codec::encode(&head).is_ok());
    }
    if let Ok(mut upload) = codec::decode::<Upload>(input) {
        assert!(codec::encode(&upload).is_ok());
        drop(lock::take_from(&mut upload.headers));
    }
    if let Ok(rules) = codec::decode::<Lifecycle>(input) {
        assert!(codec::encode(&rules).is_ok());
    }
}

/// Inputs for [`notes`].
#[must_use]
pub fn notes_seeds() -> Vec<Vec<u8>> {
    let lock = lock::HEADERS.into_iter().zip(["GOVERNANCE", "2100-01-31T12:00:00Z", "ON"]);
    let headers = lock.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    let start = (1_u32, 2_u32, Duration::from_secs(9));
    let rule = lifecycle::LifecycleRule::default();
    let more = lifecycle::More { noncurrent_days: Some(7), ..Default::default() };
    let all = [
        codec::encode(&ObjectHead {
            checksum: Some((Algorithm::Xxh64, vec![7; 8])),
            ..ObjectHead::default()
        }),
        codec::encode(&Upload { algorithm: Some(Algorithm::Sha512), headers, ..Upload::default() }),
        codec::encode(&(start, vec![&rule])),
        codec::encode(&(start, Vec::<lifecycle::LifecycleRule>::new(), vec![(&rule, &more)])),
    ];
    all.into_iter().flatten().collect()
}
