//! Stops a follower, or cuts it off from the other servers, just after it has given a lease (decision 0043).
//!
//! A fault at a random moment seldom hits a follower with a sublease. Clients still reach one that is cut
//! off.

use std::collections::BTreeMap;
use std::time::Duration;

use pohmelfs_base::wire::status::ServerStatus;
use pohmelfs_transport::net::simulated::HostId;

use super::cluster::{Cluster, Look};
use super::effects;
use super::features::Feature;

/// What happens to the next follower that gives a lease.
#[derive(Clone, Copy, Debug)]
pub struct Silence {
    pub is_stopped: bool,
    pub span: Duration,
}

#[derive(Default)]
pub struct Sublessees {
    pub planned: Option<Silence>,
    /// The silent host, and since when it is silent.
    struck: Option<(HostId, Silence, Duration)>,
    /// The [`answers_on_sublease`] of each host at the last look.
    answers: BTreeMap<HostId, u64>,
    pub answer_count: u64,
    pub silenced_count: u32,
}

/// The number of questions for records that a server has answered as a follower.
pub fn answers_on_sublease(status: &ServerStatus) -> u64 {
    let subleases = status.workers.iter().find(|worker| worker.name == "loans").unwrap();
    subleases.line.split(' ').next().unwrap().parse().unwrap()
}

/// Counts the answers of followers, and begins or ends the silence.
pub fn look(cluster: &mut Cluster, looks: &[Look]) {
    if let Some((host, silence, _)) =
        cluster.sublessees.struck.take_if(|(_, silence, since)| cluster.at >= *since + silence.span)
    {
        set_silent(cluster, host, silence, false);
    }
    for look in looks {
        let sublessees = &mut cluster.sublessees;
        let new = look
            .on_sublease
            .saturating_sub(sublessees.answers.insert(look.host, look.on_sublease).unwrap_or(0));
        sublessees.answer_count += new;
        if new > 0
            && sublessees.struck.is_none()
            && let Some(silence) = sublessees.planned.take()
        {
            sublessees.struck = Some((look.host, silence, cluster.at));
            sublessees.silenced_count += 1;
            effects::note(Feature::SilentSublessee);
            println!("{:>9.3} s  {} has given a lease: {silence:?}", cluster.at.as_secs_f64(), look.name);
            set_silent(cluster, look.host, silence, true);
        }
    }
}

fn set_silent(cluster: &mut Cluster, host: HostId, silence: Silence, is_silent: bool) {
    if silence.is_stopped {
        cluster.hosts[host].is_paused = is_silent;
    } else {
        cluster.cut_off(host, false, true, is_silent);
    }
}
