//! The part `[fast]`: a second data server, for the fast disks of a machine.
//!
//! It needs only `directories`; the other keys follow from `[data]`. Holds: both servers have the same
//! failure domain, so placement does not take them for two machines.
//! Not here: that they share no port and no directory (`machine`).

use serde_json::json;

use super::load::{self, Source};
use super::mistakes::ConfigError;
use super::parts::{FAST, Part, PartedFile};
use super::write::{self, Detail};
use super::{DataConfig, DirectoryMode};
use crate::types::Tier;
use crate::types::machines::ServerKind;

/// The distance of the server's ports from those of `[data]`.
pub(super) const PORT_STEP: u16 = 10;
/// The keys that `[fast]` cannot set.
const FIXED: [&str; 3] = ["domain", "tier", "key_file"];

type Loaded = Result<DataConfig, ConfigError>;

/// The server beside `data`, before `[fast]` has set any key.
#[must_use]
pub fn beside(data: &DataConfig) -> DataConfig {
    let moved = |address: &str| match address.rsplit_once(':').map(|(host, port)| (host, port.parse::<u16>()))
    {
        Some((host, Ok(port @ 1..))) => format!("{host}:{}", u32::from(port) + u32::from(PORT_STEP)),
        _ => address.to_owned(),
    };
    DataConfig {
        node: data.node.saturating_add(ServerKind::FAST_STEP),
        name: format!("{}-fast", data.name),
        listen: moved(&data.listen),
        advertise: moved(&data.advertise),
        http_listen: moved(&data.http_listen),
        http_advertise: moved(&data.http_advertise),
        directories: Vec::new(),
        mode: DirectoryMode::Spread,
        mirror_count: 0,
        forget_missing: false,
        domain: data.domain_label().0,
        tier: Tier::Fast,
        ..data.clone()
    }
}

/// The text of the part, with every key that it can set.
#[must_use]
pub fn to_toml(fast: &DataConfig) -> String {
    let mut keys = Part::Data.keys();
    keys.retain(|key| !FIXED.contains(&key.name.as_str()));
    write::table(FAST, &keys, &json!(fast), Detail::All)
}

/// The servers of `[data]` and of `[fast]`.
///
/// # Errors
/// When `[data]` has a mistake. One in `[fast]` does not stop the first server, and has its own result.
pub fn load_both(source: &Source) -> Result<(DataConfig, Option<Loaded>), ConfigError> {
    let file = PartedFile::read(source.file.as_deref())?;
    let data = load::load(source, &file, Part::Data, &DataConfig::example(), DataConfig::check)?;
    let fast = load(source, &file, Some(&data)).transpose();
    Ok((data, fast))
}

/// The server of `[fast]`, if the file, a variable or a flag names that part.
pub(super) fn load(
    source: &Source,
    file: &PartedFile,
    data: Option<&DataConfig>,
) -> Result<Option<DataConfig>, ConfigError> {
    let of_env = source.env.iter().filter_map(|(name, value)| Some((load::path_of(name)?, value.clone())));
    let own = |(path, value): (String, String)| {
        Some((path.strip_prefix(FAST)?.strip_prefix('.')?.to_owned(), value))
    };
    let flags = Vec::from_iter(of_env.chain(source.flags.iter().cloned()).filter_map(own));
    let table = file.top.get(FAST).and_then(toml::Value::as_table);
    if table.is_none() && flags.is_empty() {
        return Ok(None);
    }
    let wrong = |why: &str| ConfigError::Read(format!("[{FAST}] {why}"));
    let data =
        data.ok_or_else(|| wrong("needs [data]. If all disks are fast, write [data] with tier = \"fast\""))?;
    let mut keys = table.into_iter().flat_map(toml::Table::keys).chain(flags.iter().map(|(key, _)| key));
    if let Some(key) = keys.find(|key| FIXED.contains(&key.as_str())) {
        return Err(wrong(&format!(
            "cannot set `{key}`: the server is fast, and has the domain and the key of [data]"
        )));
    }
    let mut top = toml::Table::try_from(beside(data)).map_err(|e| wrong(&e.to_string()))?;
    for (key, value) in table.into_iter().flatten() {
        match (top.get_mut(key), value) {
            (Some(toml::Value::Table(inherited)), toml::Value::Table(set)) => inherited.extend(set.clone()),
            _ => drop(top.insert(key.clone(), value.clone())),
        }
    }
    let source = Source { flags, ..Source::default() };
    let file = PartedFile { name: file.name.clone(), top };
    load::load(&source, &file, Part::Data, &DataConfig::example(), DataConfig::check).map(Some).map_err(
        |error| {
            ConfigError::Read(
                Vec::from_iter(error.to_string().lines().map(|line| wrong(line).to_string())).join("\n"),
            )
        },
    )
}
