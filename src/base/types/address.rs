//! Addresses from text: `HOST:PORT`, and lists of them.
//!
//! Not here: whether a host exists. A name is resolved only when something connects to it.

use std::str::FromStr;

use super::NodeAddress;

/// Why a text is not an address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AddressError {
    /// The text is not `HOST:PORT`.
    #[error("{0:?} is not an address: give HOST:PORT, for instance meta-1:7001 or [::1]:7001")]
    Malformed(String),
    /// The port is 0, to which nothing can connect.
    #[error("{0:?} has port 0: give a port from 1 to 65535")]
    PortZero(String),
}

impl FromStr for NodeAddress {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let malformed = || AddressError::Malformed(text.to_owned());
        let (host, port) = text.rsplit_once(':').ok_or_else(malformed)?;
        let bracketed = host.starts_with('[') && host.ends_with(']');
        if host.is_empty() || host.contains(char::is_whitespace) || (host.contains(':') && !bracketed) {
            return Err(malformed());
        }
        match port.parse::<u16>() {
            Ok(0) => Err(AddressError::PortZero(text.to_owned())),
            Ok(_) => Ok(Self(text.to_owned())),
            Err(_) => Err(malformed()),
        }
    }
}

impl NodeAddress {
    /// The name or IP address, without port and brackets.
    #[must_use]
    pub fn host(&self) -> &str {
        self.0.rsplit_once(':').map_or(&*self.0, |(host, _)| host).trim_matches(['[', ']'])
    }

    /// Parses addresses that are separated by commas. Spaces around them do not count.
    ///
    /// # Errors
    /// When an address is invalid, or the list has none.
    pub fn parse_list(text: &str) -> Result<Vec<Self>, AddressError> {
        let given = text.split(',').map(str::trim).filter(|address| !address.is_empty());
        let list: Vec<Self> = given.map(str::parse).collect::<Result<_, _>>()?;
        if list.is_empty() { Err(AddressError::Malformed(text.to_owned())) } else { Ok(list) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_has_hosts_with_ports() {
        let list = NodeAddress::parse_list(" a:1, [::1]:2,\r\n").unwrap();
        assert_eq!(list, ["a:1", "[::1]:2"].map(|address| NodeAddress(address.into())));
        for wrong in ["", ",", "a", ":1", "a:0", "a:65536", "::1:2", "a:1 b:2", "http://a:1"] {
            let error = NodeAddress::parse_list(wrong).unwrap_err().to_string();
            assert!(error.starts_with(&format!("{wrong:?}")), "{error}");
        }
    }
}
