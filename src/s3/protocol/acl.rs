//! Reads and writes the document of an ACL. Not here: what its grants mean for a file (`calls/acls`).

use std::collections::BTreeSet;

use super::error::{Code, Error, Result};
use super::xml::{Element, Xml};

pub(crate) const ROOT: &str = "AccessControlPolicy";
const USER: &str =
    r#"Grantee xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:type="CanonicalUser""#;
const GROUP: &str = r#"Grantee xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:type="Group""#;
/// All who have an access key.
const SIGNED: &str = "http://acs.amazonaws.com/groups/global/AuthenticatedUsers";
/// Also those who have none.
const PUBLIC: &str = "http://acs.amazonaws.com/groups/global/AllUsers";

/// Who may read. Each includes those before it.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Readers {
    #[default]
    Named,
    Signed,
    Public,
}

/// The grants beside the owner's. The default is the ACL `private`.
#[derive(Default, PartialEq, Eq)]
pub(crate) struct Grants {
    pub(crate) readers: Readers,
    /// True if all who have an access key may write.
    pub(crate) all_write: bool,
    /// Ids, each with a permission.
    pub(crate) named: BTreeSet<(String, String)>,
}

impl Grants {
    pub(crate) fn parse(document: &Element, owner: u32) -> Result<Self> {
        document.required("AccessControlList")?;
        let owner = owner.to_string();
        let mut grants = Self::default();
        let mut has_owner = false;
        if document.all("Owner").filter_map(|stated| stated.get("ID")).any(|id| id.trim() != owner) {
            return Err(Error::not_offered("an ACL that changes the owner"));
        }
        for grant in document.all("AccessControlList").flat_map(|list| &list.children) {
            Code::MalformedXML.unless(grant.name == "Grant", "an AccessControlList has only grants")?;
            let permission = grant.required("Grantee").and(grant.required("Permission"))?.trim();
            let field = |name| grant.all("Grantee").find_map(|grantee| grantee.get(name)).map(str::trim);
            match (field("ID"), field("URI"), permission) {
                (Some(id), None, _) if id == owner => has_owner |= permission == "FULL_CONTROL",
                (Some(id), None, _) => grants.named.extend([(id.to_owned(), permission.to_owned())]),
                (None, Some(PUBLIC), "READ") => grants.readers = Readers::Public,
                (None, Some(SIGNED), "READ") => grants.readers = grants.readers.max(Readers::Signed),
                (None, Some(SIGNED), "WRITE") => grants.all_write = true,
                _ => return Err(Error::not_offered(format!("{permission:.64} for this grantee"))),
            }
        }
        if has_owner {
            Ok(grants)
        } else {
            Err(Error::not_offered("an ACL without FULL_CONTROL for the owner"))
        }
    }

    pub(crate) fn document(&self, owner: u32) -> Xml {
        let add_group = |xml: &mut Xml, is_granted: bool, uri: &str, permission: &str| {
            if is_granted {
                xml.open("Grant").open(GROUP).add("URI", uri).close().add("Permission", permission).close();
            }
        };
        let mut xml = Xml::new(ROOT);
        xml.add_user("Owner", owner).open("AccessControlList");
        add_group(&mut xml, self.readers == Readers::Public, PUBLIC, "READ");
        xml.open("Grant").add_user(USER, owner).add("Permission", "FULL_CONTROL").close();
        add_group(&mut xml, self.readers == Readers::Signed, SIGNED, "READ");
        add_group(&mut xml, self.all_write, SIGNED, "WRITE");
        for (id, permission) in &self.named {
            xml.open("Grant").open(USER).add("ID", id).add("DisplayName", id).close();
            xml.add("Permission", permission).close();
        }
        xml
    }
}
