//! The part `[s3]` of a machine's file. Its keys are the flags of `pohmelfs s3`.
//!
//! Not here: what the values mean, which the command line checks.

use std::collections::BTreeMap;

use super::load::{Source, path_of};
use super::parts::{PartedFile, S3};
use super::{ConfigError, keys, units};

const KEYS: [&str; 10] = [
    "listen",
    "domain",
    "tls_cert",
    "tls_key",
    "allow_http",
    "upload_expiry",
    "memory",
    "private_acl",
    "public_buckets",
    "disks",
];

/// The keys and values of `[s3]`; `None` if the machine runs no gateway.
///
/// # Errors
/// When a key is unknown, or its value is no text.
pub fn load_s3(source: &Source) -> Result<Option<BTreeMap<String, String>>, ConfigError> {
    let file = PartedFile::read(source.file.as_deref())?;
    let mut all = BTreeMap::new();
    for (key, value) in file.s3().into_iter().flatten() {
        let text = value
            .as_str()
            .ok_or_else(|| ConfigError::value(format!("[s3] {key}"), value, "a text in quotes"))?;
        all.insert(key.clone(), text.to_owned());
    }
    let variables = source.env.iter().filter_map(|(name, value)| Some((path_of(name)?, value.clone())));
    for (path, value) in variables.chain(source.flags.clone()) {
        if let Some((S3, key)) = path.split_once('.') {
            all.insert(key.to_owned(), value);
        }
    }
    for (key, value) in &mut all {
        if !KEYS.contains(&key.as_str()) {
            let nearest = keys::nearest_of(key, KEYS.into_iter()).map(|key| format!("{S3}.{key}"));
            return Err(ConfigError::UnknownKey { key: format!("{S3}.{key}"), nearest });
        }
        // The flag refuses such a time.
        if key == "upload_expiry" && units::ambiguity(value).is_some() {
            units::warn_if_ambiguous("s3.upload_expiry", value);
            value.make_ascii_lowercase();
        }
        if let Some(config) = source.file.as_ref()
            && key.starts_with("tls_")
        {
            *value = config.with_file_name(&*value).to_string_lossy().into_owned();
        }
    }
    Ok((file.s3().is_some() || !all.is_empty()).then_some(all))
}
