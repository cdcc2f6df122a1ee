//! The commands that change the two sites and the waivers of sessions (decision 0090).
//!
//! Holds: the sites are never in step while a session has a waiver. Only an operator lets a site go on that
//! may lack acknowledged writes. In the map, the domain of each data server is the name of its site.
//! Not here: when a transition is due, and why an order is refused (`meta/sites`).

#[cfg(test)]
mod tests;

use super::bounded_check::{Checker, hold};
use super::ops::nodes::{self, live, put_sites};
use super::ops::session::end_waiver;
use super::servers::tiers;
use super::store::keys::{self, MACHINES, Range};
use super::store::object_locks::has_locked_versions;
use super::store::site_records::{SITES, WAIVER, Waived, is_returned_by, sites, waiver_key, waivers};
use super::txn::Step;
use super::{Txn, ViewError, clients, session_alive, sessions};
use crate::types::sites::{Site, SiteOrder, SitePlan, SiteState, SiteStep, Sites};
use crate::types::{DataNode, Drain, FsError, NodeId, Orders, StorageClass, Timestamp, UpdateReply};

pub(super) fn step(txn: &mut Txn<'_>, at: Timestamp, step: &SiteStep) -> Step<UpdateReply> {
    match (step, sites(&txn.records)?) {
        (SiteStep::Found(plan), None) if nodes::data_nodes(&txn.records)?.is_empty() => {
            enter(txn, at, Sites::new(plan.clone()), SiteState::InStep)?;
        }
        (SiteStep::Order(SiteOrder::Set(plan)), None) => convert(txn, at, plan)?,
        (SiteStep::Order(order), Some(sites)) => obey(txn, at, sites, order)?,
        (&SiteStep::Enter { state, seen }, Some(sites)) => {
            let is_allowed = match (sites.state, state) {
                (SiteState::Only(site), next) => next == SiteState::CatchingUp { ahead: Some(site) },
                (_, SiteState::Only(site)) => sites.has_all(site),
                (SiteState::CatchingUp { .. }, SiteState::InStep) => waivers(&txn.records, 1)?.is_empty(),
                _ => false,
            };
            if !is_allowed || txn.founded()?.epoch != seen {
                return Err(FsError::Stale.into());
            }
            enter(txn, at, sites, state)?;
        }
        (SiteStep::Waive(waiver), Some(sites))
            if sites.only().is_some() && sites.entered == waiver.entered =>
        {
            if !session_alive(&txn.records, waiver.session)? {
                return Err(FsError::SessionExpired.into());
            }
            txn.records.put(&waiver_key(waiver.session), &Waived(waiver.entered))?;
        }
        (&SiteStep::Wiped(site), Some(sites)) if sites.only().is_none() => {
            let ahead = Some(site.other()).filter(|other| sites.has_all(*other));
            enter(txn, at, sites, SiteState::CatchingUp { ahead })?;
        }
        (SiteStep::Return(waiver), _) => {
            if is_returned_by(&txn.records, *waiver)? {
                end_waiver(txn, waiver.session)?;
            }
        }
        _ => return Err(FsError::Stale.into()),
    }
    Ok(UpdateReply::Done)
}

fn enter(txn: &mut Txn<'_>, at: Timestamp, sites: Sites, state: SiteState) -> Result<(), ViewError> {
    let entered = txn.founded()?.epoch.next();
    let since = if [sites.state, state].contains(&SiteState::InStep) { at } else { sites.since };
    let compare_from =
        if matches!(state, SiteState::CatchingUp { .. }) { entered } else { sites.compare_from };
    put_sites(txn, &Sites { state, entered, since, compare_from, ..sites })
}

/// Each open session may have stored blocks by the old rule, so each gets a waiver.
fn convert(txn: &mut Txn<'_>, at: Timestamp, plan: &SitePlan) -> Step<()> {
    let mut sites = Sites::new(plan.clone());
    let replica_count = sites.usual_replicas(&live(tiers::standard_nodes(&txn.records)?));
    let mut servers = live(nodes::data_nodes(&txn.records)?);
    for server in &mut servers {
        let name = sites.names[sites.site_of(server.node).ok_or(FsError::Stale)?.index()].clone();
        sites.configured.insert(server.node, std::mem::replace(&mut server.domain, name));
    }
    for server in &servers {
        txn.records.put(&keys::data_node(server.node), server)?;
    }
    let superblock = txn.founded()?;
    superblock.layout.replica_count = superblock.layout.replica_count.max(replica_count);
    let waived = Waived(superblock.epoch);
    for open in sessions(&txn.records)? {
        txn.records.put(&waiver_key(open.session), &waived)?;
    }
    Ok(enter(txn, at, sites, SiteState::CatchingUp { ahead: None })?)
}

fn obey(txn: &mut Txn<'_>, at: Timestamp, mut sites: Sites, order: &SiteOrder) -> Step<()> {
    match order {
        SiteOrder::Place { nodes, place } => {
            let moves =
                |node: &NodeId| sites.configured.contains_key(node) && sites.place(*node) != Some(*place);
            if nodes.iter().any(moves) {
                return Err(FsError::Stale.into());
            }
            sites.places.extend(nodes.iter().map(|node| (*node, *place)));
            put_sites(txn, &sites)?;
        }
        &SiteOrder::Prefer(preferred) => put_sites(txn, &Sites { preferred, ..sites })?,
        SiteOrder::Off if sites.only().is_none() && !has_locked_versions(&txn.records)? => {
            convert_back(txn, sites)?;
        }
        &SiteOrder::TakeOver(site) if sites.only() != Some(site) => {
            if !sites.has_all(site) {
                // Their unpublished blocks may be in the lost site only.
                for session in waivers(&txn.records, usize::MAX)? {
                    clients::evict(txn, at, session, 0)?;
                }
            }
            enter(txn, at, sites, SiteState::Only(site))?;
        }
        &SiteOrder::GiveUp(site) if sites.only() == Some(site.other()) => {
            give_up(txn, &sites, site)?;
            convert_back(txn, sites)?;
        }
        _ => return Err(FsError::Stale.into()),
    }
    Ok(())
}

fn convert_back(txn: &mut Txn<'_>, mut sites: Sites) -> Result<(), ViewError> {
    for server in nodes::data_nodes(&txn.records)? {
        if let Some(domain) = sites.configured.remove(&server.node) {
            txn.records.put(&keys::data_node(server.node), &DataNode { domain, ..server })?;
        }
    }
    txn.records.delete_range(&Range::prefix(&[MACHINES, WAIVER]), usize::MAX)?;
    txn.records.delete(SITES)?;
    nodes::map_changed(txn)
}

/// Drains the data servers of the `lost` site, and lowers the replicas to what the other one can keep.
fn give_up(txn: &mut Txn<'_>, sites: &Sites, lost: Site) -> Step<()> {
    let is_lost = |node: NodeId| sites.site_of(node) == Some(lost);
    let mut orders = nodes::orders(&txn.records)?;
    for server in live(nodes::data_nodes(&txn.records)?).iter().filter(|server| is_lost(server.node)) {
        if server.state.answers() {
            return Err(FsError::Stale.into());
        }
        // Any further servers are repaired like all that stay silent.
        if orders.drains.len() < Orders::DRAINS_MAX {
            orders.drains.insert(server.node, Drain { successor: None, gives_up: true });
        }
    }
    txn.records.put(keys::ORDERS, &orders)?;
    let left =
        live(tiers::standard_nodes(&txn.records)?).iter().filter(|server| !is_lost(server.node)).count();
    let layout = &mut txn.founded()?.layout;
    let old_count = usize::from(layout.replica_count);
    layout.replica_count = layout.replica_count.min(u8::try_from(left.max(1)).unwrap_or(u8::MAX));
    layout.durable_min = layout.durable_min.min(layout.replica_count);
    for mut group in nodes::groups(&txn.records)? {
        if group.group.class() == StorageClass::DEFAULT {
            // With fewer replicas, the last stayers become leavers.
            let stayer_count = old_count.min(group.members.len());
            group.members[..stayer_count].sort_by_key(|node| is_lost(*node));
            txn.records.put(&keys::group(group.group), &group)?;
        }
    }
    Ok(())
}

pub(super) fn verify(check: &Checker<'_>) -> Result<(), ViewError> {
    let sites = sites(check.view)?;
    let may_waive = sites.as_ref().is_some_and(|sites| sites.state != SiteState::InStep);
    for session in waivers(check.view, usize::MAX)? {
        let is_valid = may_waive && session_alive(check.view, session)?;
        hold!(check, is_valid, "the waiver of session {session} should have ended");
    }
    let Some(sites) = sites else { return Ok(()) };
    for DataNode { node, domain, .. } in live(nodes::data_nodes(check.view)?) {
        let is_placed = sites.site_of(node).is_some_and(|site| sites.name(site) == domain.0);
        hold!(check, is_placed, "the domain of data server {node} is not its site");
    }
    Ok(())
}
