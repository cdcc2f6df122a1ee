//! The revocation list of keys, and the rotation of the key that signs tokens.
//!
//! Both are records of the state, and change through the log. Each metadata server reads the list four times
//! a second, and passes it to its connections, which refuse a revoked key (`net/keys`). Data servers fetch
//! the list (`data/guard`).
//!
//! Holds: the signing keys go only to a caller with a server's key, and to the user root on this machine. The
//! clock is used only to decide when the leader proposes a new signing key. Whether a token is valid never
//! depends on a clock.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use crate::jobs::runner::{NextStep, Worker};
use crate::jobs::status_board::JobLine;
use crate::namespace::{self, Op};
use crate::net::{Key, PeerInfo, Proof};
use crate::raft::Consensus;
use crate::reads::linearizer::Linearizer;
use crate::reads::reader::StateReader;
use crate::runtime::{self, Instant};
use crate::types::{FsError, KeySerial, RightsStep, SigningKey};
use crate::updates::proposer::Proposer;
use crate::wire::message::MetaReply;
use crate::wire::rights::{RightsRequest, Trust};
use crate::wire::{Role, RpcError};

/// Time between two looks at the revoked keys and the signing key.
const LOOK_PERIOD: Duration = Duration::from_millis(250);
/// How long a signing key is used before it is replaced. The tokens of a replaced key stay valid for one more
/// period. That period must be longer than the slowest upload, because a data server verifies a token only
/// after the block has arrived.
const SIGNING_PERIOD: Duration = Duration::from_hours(1);

/// Reads and changes the records that say which keys and tokens are valid.
#[derive(Clone)]
pub(crate) struct Trustee {
    reader: Arc<StateReader>,
    linearizer: Arc<Linearizer>,
    proposer: Proposer,
}

impl Trustee {
    pub(crate) const fn new(
        reader: Arc<StateReader>,
        linearizer: Arc<Linearizer>,
        proposer: Proposer,
    ) -> Self {
        Self { reader, linearizer, proposer }
    }

    fn trust(&self) -> Result<Trust, RpcError> {
        self.reader.read(|view, _| {
            let signing = namespace::signing(view)?;
            let generation = signing.as_ref().map_or(0, |signing| signing.generation);
            Ok(Trust { revoked: namespace::revoked_keys(view)?, generation, signing })
        })
    }

    /// Answers a request that changes nothing. The guard has admitted it.
    pub(crate) async fn tell(
        &self,
        caller: &PeerInfo,
        request: &RightsRequest,
        deadline: Instant,
    ) -> Result<MetaReply, RpcError> {
        if matches!(request, RightsRequest::Tokens(_)) {
            // If a caller needs tokens, the guard answers this request itself. The request has come this far,
            // so this caller needs no tokens.
            return Ok(MetaReply::Done);
        }
        self.linearizer.linearize(deadline).await?;
        let mut trust = self.trust()?;
        if *request != RightsRequest::Signing || caller.proof == Proof::Keyless {
            trust.signing = None;
        }
        if caller.role == Role::Data && self.reader.read(|view, _| namespace::has_locked_versions(view))? {
            return Ok(MetaReply::TrustUnderLocks(Box::new(trust)));
        }
        Ok(MetaReply::Trust(Box::new(trust)))
    }

    /// Carries out a change, on the leader.
    pub(crate) async fn change(&self, request: &RightsRequest) -> Result<MetaReply, RpcError> {
        let step = match *request {
            RightsRequest::Revoke(serial) => RightsStep::Revoke(serial),
            RightsRequest::Replace(after) => {
                RightsStep::Replace { after, key: SigningKey(runtime::random_secret()) }
            }
            RightsRequest::Tokens(_) | RightsRequest::Revoked | RightsRequest::Signing => {
                return Err(RpcError::Refused { reason: format!("{request:?} is not for the leader") });
            }
        };
        match self.proposer.submit(Op::Rights(step.clone())).await? {
            Ok(_) => {}
            Err(FsError::Quota) => {
                let reason =
                    format!("{} keys are revoked: change the authority instead", RightsStep::REVOKED_MAX);
                return Err(RpcError::Refused { reason });
            }
            Err(error) => return Err(RpcError::NotReady { reason: error.to_string() }),
        }
        match step {
            RightsStep::Revoke(serial) => logs::info!(%serial, "a key is revoked"),
            RightsStep::Replace { after, .. } => logs::info!(after, "tokens have a new signing key"),
        }
        Ok(MetaReply::Done)
    }
}

/// Tells this server's connections which keys are revoked.
pub(crate) struct Revocations {
    trustee: Trustee,
    key: Key,
    known: Vec<KeySerial>,
}

impl Revocations {
    pub(crate) const fn new(trustee: Trustee, key: Key) -> Self {
        Self { trustee, key, known: Vec::new() }
    }
}

impl Worker for Revocations {
    const NAME: &'static str = "revocations";
    const PAUSE: Duration = LOOK_PERIOD;

    async fn step(&mut self, _: &JobLine) -> Result<NextStep, RpcError> {
        let revoked = self.trustee.trust()?.revoked;
        if revoked != self.known {
            self.key.set_revoked(revoked.iter().copied().collect());
            self.known = revoked;
        }
        Ok(NextStep::IDLE)
    }

    fn warn(error: &dyn Display, failures: u64) {
        logs::warn!(%error, failures, "the revoked keys cannot be read");
    }
}

/// Makes the first signing key, and replaces the key regularly. Acts only while this server leads.
pub(crate) struct Signer {
    trustee: Trustee,
    consensus: Consensus,
    /// The generation of the newest signing key, and when this server first saw that key.
    newest: (u64, Instant),
}

impl Signer {
    pub(crate) fn new(trustee: Trustee, consensus: Consensus) -> Self {
        Self { trustee, consensus, newest: (0, runtime::now()) }
    }
}

impl Worker for Signer {
    const NAME: &'static str = "signing";
    const PAUSE: Duration = LOOK_PERIOD;

    async fn step(&mut self, _: &JobLine) -> Result<NextStep, RpcError> {
        let Self { trustee, consensus, newest } = self;
        let signing = trustee.reader.read(|view, _| namespace::signing(view))?;
        let generation = signing.map_or(0, |signing| signing.generation);
        if generation != newest.0 {
            *newest = (generation, runtime::now());
        }
        let is_due = generation == 0 || newest.1.elapsed() >= SIGNING_PERIOD;
        let leads = consensus.leader().is_some_and(|leader| leader.node == consensus.node());
        if is_due && leads {
            // If a change is dropped here, the next leader proposes it again.
            trustee.change(&RightsRequest::Replace(generation)).await?;
        }
        Ok(NextStep::IDLE)
    }

    fn warn(error: &dyn Display, failures: u64) {
        logs::warn!(%error, failures, "cannot check or replace the signing key: the leader will try again");
    }
}
