//! Keeps programs before release 0.6, which know no sites, from writing to only one of two sites.

use std::sync::Arc;

use crate::namespace;
use crate::net::PeerInfo;
use crate::reads::linearizer::Linearizer;
use crate::reads::reader::StateReader;
use crate::runtime::Instant;
use crate::sites::is_change;
use crate::types::RetryClass;
use crate::types::sites::Waiver;
use crate::wire::message::{ChangeRequest, MetaRequest};
use crate::wire::rights::Denial;
use crate::wire::{Applied, RpcError};

/// True for the version of a release before 0.6, which writes without regard to sites.
pub(crate) fn is_older(version: &str) -> bool {
    let minor = version.strip_prefix("0.").and_then(|rest| rest.split('.').next()?.parse::<u32>().ok());
    minor.is_some_and(|minor| minor < 6)
}

/// Refuses the changes of a program that knows no sites, if the cluster has any.
pub(crate) async fn admit_older(
    caller: &PeerInfo,
    request: &MetaRequest,
    reader: &StateReader,
    linearizer: &Arc<Linearizer>,
    deadline: Instant,
) -> Result<(), RpcError> {
    let text = || format!("the cluster has two sites, and this is {}: upgrade it to write", caller.program);
    match request {
        MetaRequest::Update(sent) | MetaRequest::Change(ChangeRequest { update: sent, .. })
            if is_change(&sent.update) =>
        {
            // A server that knows the session may still miss a later conversion. But then the session has
            // a waiver, which it never returns.
            if reader.sites()?.is_some()
                || !reader.read(|view, _| namespace::session_alive(view, sent.session))?
            {
                linearizer.linearize(deadline).await?;
            }
            let Some(sites) = reader.sites()? else { return Ok(()) };
            // Such a waiver keeps the sites out of step, so the writes that it covers need not fail.
            let waiver = Waiver { session: sent.session, entered: sites.entered };
            if reader.read(|view, _| namespace::sites::is_returned_by(view, waiver))?
                || !reader.would_run(sent)?
            {
                return Ok(());
            }
            // Released clients turn this code into EROFS.
            let code = Denial::ReadOnly as u16;
            Err(RpcError::Other { code, text: text(), retry: RetryClass::Never, applied: Applied::No })
        }
        MetaRequest::Register { .. } | MetaRequest::RegisterFast { .. } if reader.sites()?.is_some() => {
            Err(RpcError::site_unavailable(text(), Applied::No))
        }
        _ => Ok(()),
    }
}
