//! How people name a target.

use std::fmt;
use std::path::PathBuf;

use crate::config;
use crate::types::NodeAddress;

const FORMS: &str =
    "give HOST:/DIR for ssh, pohmelfs://HOST:PORT/DIR for a cluster, or ./DIR for local streams";

#[derive(Clone, Debug)]
pub(in crate::cli::backup) enum Address {
    Local(PathBuf),
    /// A login, and a directory in the cluster of that machine.
    Ssh(String, String),
    Cluster(Vec<NodeAddress>, String),
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Local(dir) => dir.display().fmt(f),
            Self::Ssh(login, dir) => write!(f, "{login}:{dir}"),
            Self::Cluster(servers, dir) => {
                let servers = Vec::from_iter(servers.iter().map(|server| server.0.as_str()));
                write!(f, "pohmelfs://{}{dir}", servers.join(","))
            }
        }
    }
}

impl Address {
    /// As for scp, a colon before the first slash means another machine.
    pub(in crate::cli::backup) fn parse(text: &str) -> Result<Self, String> {
        let (first, path) = text.split_at(text.find('/').unwrap_or(text.len()));
        if !first.contains(':') && !text.is_empty() {
            return Ok(Self::Local(text.into()));
        }
        match (first.strip_suffix(':').ok_or(FORMS)?, path.strip_prefix("//")) {
            (scheme, Some(rest)) if scheme.eq_ignore_ascii_case("pohmelfs") => {
                let (list, dir) = rest.split_at(rest.find('/').ok_or(FORMS)?);
                let servers = list.split(',').map(|one| {
                    config::check_address("--to", one, false).map(|()| NodeAddress(one.to_owned()))
                });
                Ok(Self::Cluster(servers.collect::<Result<_, _>>().map_err(|e| e.to_string())?, dir.into()))
            }
            (login, None) if !path.is_empty() => {
                let has_port = login.contains(':') && !login.ends_with(']');
                // ssh takes an address of IPv6 without its brackets.
                let login = login.replace(['[', ']'], "");
                let is_plain = login.chars().all(|c| c.is_alphanumeric() || "._-@:%".contains(c));
                if has_port || !is_plain || login.is_empty() || login.starts_with('-') {
                    return Err(FORMS.into());
                }
                Ok(Self::Ssh(login, path.into()))
            }
            _ => Err(FORMS.into()),
        }
    }
}
