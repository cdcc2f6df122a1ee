//! The label of the cluster: its name for people.

use crate::namespace::command::Caller;
use crate::namespace::store::records::{Label, Record, read};
use crate::namespace::store::{keys, level_record};
use crate::namespace::txn::Step;
use crate::namespace::{Txn, View, ViewError};
use crate::types::{FsError, Level, SetLabel, UpdateReply};

/// The label; empty if there is none.
pub(crate) fn label(view: &dyn View) -> Result<String, ViewError> {
    Ok(read::<Label>(view, keys::LABEL)?.map(|record| record.label).unwrap_or_default())
}

/// Sets the label, which only root may do. An empty text removes the label.
pub(crate) fn set(txn: &mut Txn<'_>, caller: &Caller<'_>, set: &SetLabel) -> Step<UpdateReply> {
    if level_record::level(&txn.records)?.0 < Level::LABELS {
        return Err(FsError::Unsupported.into());
    }
    if !caller.rights.is_root() {
        return Err(FsError::NotOwner.into());
    }
    let SetLabel { label } = set;
    if label.len() > SetLabel::LEN_MAX || label.chars().any(char::is_control) {
        return Err(FsError::Invalid.into());
    }
    if label.is_empty() {
        txn.records.delete(keys::LABEL)?;
    } else {
        txn.records.put_bytes(keys::LABEL, Label { label: label.clone() }.encode())?;
    }
    Ok(UpdateReply::Done)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::ops::fixture::Bench;
    use crate::namespace::{Op, check};
    use crate::types::{Cred, RequestId, Update};

    fn to(label: &str) -> Update {
        Update::SetLabel(SetLabel { label: label.into() })
    }

    #[test]
    fn only_root_sets_the_label_of_a_cluster() {
        let mut bench = Bench::new();
        assert_eq!(bench.update(to("lab")), Err(FsError::Unsupported), "at level 1");
        assert!(bench.command(Op::RaiseLevel(Level(2))).is_ok());
        assert!(bench.update(to("lab")).is_ok());
        assert_eq!(label(&bench.view).unwrap(), "lab");
        assert_eq!(bench.update(to("two\nlines")), Err(FsError::Invalid));
        assert_eq!(bench.update(to(&"x".repeat(SetLabel::LEN_MAX + 1))), Err(FsError::Invalid));
        let somebody = Op::Client {
            session: bench.session,
            request: RequestId(99),
            lowest_unanswered: RequestId(0),
            cred: Cred { uid: 7, ..Cred::root() },
            update: to("mine"),
        };
        assert_eq!(bench.command(somebody), Err(FsError::NotOwner));
        assert_eq!(label(&bench.view).unwrap(), "lab");
        bench.request = RequestId(100);
        assert!(bench.update(to("")).is_ok());
        assert_eq!(label(&bench.view).unwrap(), "");
        assert_eq!(check(&bench.view).unwrap(), Vec::<String>::new());
    }
}
