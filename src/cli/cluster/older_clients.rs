//! Before `cluster upgrade` raises the format level, it names the clients that run another program.

use super::operator::Operator;
use crate::cli::{Failure, text};
use crate::wire::message::{MetaRequest, Topic};
use crate::wire::status::{Activity, report_in};

/// Prints to standard error. Such clients keep working, so nothing here stops the upgrade.
pub(super) async fn tell(operator: &mut Operator) {
    match ask(operator).await {
        Ok(lines) if lines.is_empty() => {}
        Ok(lines) => text::note(&format!(
            "pohmelfs: these clients run another program. Those that do not know the new level keep working, \
             but cache less and write through until they are upgraded:\n{lines}"
        )),
        Err(error) => text::complain(&format!("cannot tell which clients run an older program: {error}")),
    }
}

async fn ask(operator: &mut Operator) -> Result<String, Failure> {
    let report =
        report_in(operator.send(&MetaRequest::Show(Topic::Activity)).await?).map_err(Failure::new)?;
    let mut activity: Activity = serde_json::from_str(&report).map_err(Failure::new)?;
    activity
        .clients
        .retain(|client| client.connection_count > 0 && client.version != env!("CARGO_PKG_VERSION"));
    let lines = activity
        .clients
        .iter()
        .map(|client| format!("  {} at {}, {}", client.name, client.address, client.version));
    let more = activity.more.then(|| "  perhaps some of the clients that the servers do not list".to_owned());
    Ok(lines.chain(more).map(|line| text::shown(line.as_bytes()) + "\n").collect())
}
