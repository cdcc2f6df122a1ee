//! Authorization, with signed tokens as capabilities: decides whether the caller's key may make a request,
//! and signs the tokens that go with the answer. With them, a data server checks an access without asking a
//! metadata server.
//!
//! The server that a client asks decides, before it answers or forwards the request. Only a server's key may
//! forward, so the leader does not decide again. Holds: every decision follows from the key, the tokens and
//! the replicated state, so a failover changes no decision. (Decision 0030.)
//! Not here: the rules themselves (`wire/needs`, `namespace/confined_keys`, `namespace/tenancy`).

use std::collections::BTreeSet;
use std::sync::Arc;

use super::locks;
use crate::namespace::{self, Opener, Tenancy, Verdict, View, ViewError};
use crate::net::Proof;
use crate::reads::linearizer::Linearizer;
use crate::reads::reader::StateReader;
use crate::runtime::Instant;
use crate::types::limits::LimitedKey;
use crate::types::past::PastAnswer;
use crate::types::space::SpaceQuery;
use crate::types::{
    Cred, DelegationOutcome, DelegationUpdate, ExtentSource, FsError, InodeId, KeyInfo, KeyRole, KeySerial,
    KeyUsers, Logged, Query, QueryReply, Records, Scope, SessionId, Signing, Token, Update, UpdateReply, Use,
};
use crate::wire::RpcError;
use crate::wire::claims::ClaimsRequest;
use crate::wire::delegations::{DelegationReply, DelegationRequest};
use crate::wire::limits::LimitsRequest;
use crate::wire::message::{ChangeRequest, MetaReply, MetaRequest, Reading, RecordsReply, UpdateRequest};
use crate::wire::needs::{Need, sessions_of, uses_of};
use crate::wire::rights::{Denial, RightsRequest};

/// The sums of users and groups include files beyond the bounds of a key.
const HIDDEN_QUOTAS: &str = "is bound to a directory or to users: this needs a key for all files. \
    `pohmelfs quota get DIR` shows the quotas that limit your writes in DIR";

/// Decides about the requests of callers with keys.
pub(crate) struct RightsGuard {
    reader: Arc<StateReader>,
    linearizer: Arc<Linearizer>,
}

/// How the server goes on with a request that the guard has admitted.
pub(crate) enum Admitted {
    /// The request is carried out unchanged.
    AsItIs,
    /// The guard has changed the request.
    Changed,
    /// The guard has changed the request, and the answer must go through [`RightsGuard::sign`].
    Confined(Box<AnswerPass>),
    /// The guard has answered the request itself.
    Answered(Box<MetaReply>, Vec<Token>),
}

impl Admitted {
    fn answered(reply: MetaReply) -> Self {
        Self::Answered(Box::new(reply), Vec::new())
    }
}

/// The data with which the guard later checks and signs the answer for a caller with a confined key.
pub(crate) struct AnswerPass {
    key: Arc<KeyInfo>,
    signing: Signing,
    reached: BTreeSet<InodeId>,
    query: Option<Query>,
    /// The queries whose records go with the answer.
    leased: Vec<Query>,
    /// True if the request reserves ids for new inodes.
    reserves: bool,
    /// True if the query lists a directory that the key's users may not search.
    is_names_only: bool,
}

impl AnswerPass {
    fn new(key: &Arc<KeyInfo>, signing: Signing, tokens: &[Token]) -> Self {
        let reached = reached(&signing, key, tokens);
        Self {
            key: key.clone(),
            signing,
            reached,
            query: None,
            leased: Vec::new(),
            reserves: false,
            is_names_only: false,
        }
    }

    /// Judges the uses of the request. The flag is true if the key gets only names, without tokens.
    fn verdict(&self, view: &dyn View, uses: &[(InodeId, Use<'_>)]) -> Result<(Verdict, bool), ViewError> {
        Ok(match (namespace::judge(view, &self.key, uses, &self.reached)?, &self.query) {
            (Verdict::NoPermission, Some(query))
                if namespace::lists_readable_names(view, &self.key, query)? =>
            {
                (Verdict::Allowed, true)
            }
            (verdict, _) => (verdict, false),
        })
    }
}

impl RightsGuard {
    pub(crate) const fn new(reader: Arc<StateReader>, linearizer: Arc<Linearizer>) -> Self {
        Self { reader, linearizer }
    }

    pub(crate) async fn admit(
        &self,
        proof: &Proof,
        request: &mut MetaRequest,
        tokens: &[Token],
        deadline: Instant,
    ) -> Result<Admitted, RpcError> {
        let key = match proof {
            Proof::Keyless => return Ok(Admitted::AsItIs),
            Proof::LocalRoot => return Ok(mark_opener(request, KeySerial::default())),
            Proof::Key(key) => key,
        };
        if key.is_confined()
            && let MetaRequest::Space { query, .. } = &*request
            && (query.uses().is_none() || (key.read_only && matches!(query, SpaceQuery::QuotasAt(_))))
        {
            return Err(Denial::Forbidden.of(key, HIDDEN_QUOTAS));
        }
        let of_tenant = key.is_confined().then(|| Need::of_tenant(request)).flatten();
        of_tenant.unwrap_or_else(|| Need::of_meta(request)).check(key)?;
        if locks::is_of_gateway(request) {
            Need::Admin.check(key)?;
        }
        if key.role == KeyRole::Admin && locks::endangers_blocks(request) {
            self.linearizer.linearize(deadline).await?;
            if self.reader.read(|view, _| namespace::has_locked_versions(view))? {
                return Err(Denial::Forbidden.of(key, locks::NEEDS_SERVER));
            }
        }
        if key.role != KeyRole::Client {
            return Ok(mark_opener(request, key.serial));
        }
        // A client must not use up the credit of another key.
        if let MetaRequest::Limits(LimitsRequest::Draw(draw)) = request {
            draw.key = LimitedKey::Key(key.serial);
            return Ok(Admitted::Changed);
        }
        let sessions = sessions_of(request);
        if !self.are_own(key, &sessions)? {
            // This server does not know one of the sessions. It may lag, so catch up and look again. If the
            // session is still unknown, answer here and do not forward the request: before the request
            // reaches the leader, another key may open a session with that id.
            self.linearizer.linearize(deadline).await?;
            // Anybody may end the claims of a session that has ended.
            if !self.are_own(key, &sessions)?
                && !matches!(request, MetaRequest::Claims(ClaimsRequest::End(_)))
            {
                return Ok(Admitted::answered(MetaReply::SessionGone));
            }
        }
        if let MetaRequest::Rights(RightsRequest::Tokens(session)) = request {
            return Box::pin(self.renew(key, *session, tokens, deadline)).await;
        }
        if key.users != KeyUsers::Any {
            map_users(key.users, request);
        }
        if key.is_confined()
            && let Some(request) = update_in(request)
        {
            request.cred.confine();
        }
        match mark_opener(request, key.serial) {
            _ if of_tenant.is_some() => Box::pin(self.admit_tenant(key, request, tokens, deadline)).await,
            Admitted::AsItIs if key.is_confined() => {
                Box::pin(self.confine(key, request, tokens, deadline)).await
            }
            admitted => Ok(admitted),
        }
    }

    /// True if `key` may use all `sessions`. False if one of them is not open; an error if one of them was
    /// opened by another key.
    fn are_own(&self, key: &KeyInfo, sessions: &[SessionId]) -> Result<bool, RpcError> {
        let mut are_open = true;
        for session in sessions.chunk_by(PartialEq::eq).map(|run| run[0]) {
            match self.reader.read(|view, _| Opener::of(view, session))? {
                None => are_open = false,
                Some(Opener::Key(serial)) if serial == key.serial => {}
                // While a cluster moves over to keys, a client with a key may open its session at a keyless
                // server. So any key that is not bound may use a session that was opened without a key.
                Some(Opener::Keyless) if !key.is_bound() => {}
                Some(_) => return Err(Denial::Forbidden.of(key, format!("has not opened session {session}"))),
            }
        }
        Ok(are_open)
    }

    /// The newest signing keys. A revoked key gets no token, even before its connection is closed.
    async fn signing_for(&self, key: &KeyInfo, deadline: Instant) -> Result<Option<Signing>, RpcError> {
        self.linearizer.linearize(deadline).await?;
        if self.reader.read(|view, _| namespace::is_revoked(view, key.serial))? {
            return Err(Denial::Forbidden.of(key, "is revoked: ask an admin for a new one"));
        }
        self.reader.read(|view, _| namespace::signing(view))
    }

    async fn renew(
        &self,
        key: &KeyInfo,
        session: SessionId,
        tokens: &[Token],
        deadline: Instant,
    ) -> Result<Admitted, RpcError> {
        let renewed = self.signing_for(key, deadline).await?.map(|signing| {
            let files = reached(&signing, key, tokens).into_iter().map(Scope::File);
            signing.sign(key.serial, files.chain([Scope::Session(session)]))
        });
        Ok(Admitted::Answered(Box::new(MetaReply::Done), renewed.unwrap_or_default()))
    }

    async fn confine(
        &self,
        key: &Arc<KeyInfo>,
        request: &mut MetaRequest,
        tokens: &[Token],
        deadline: Instant,
    ) -> Result<Admitted, RpcError> {
        if uses_of(request).is_some_and(|uses| uses.is_empty()) {
            return Ok(Admitted::Changed);
        }
        let pass = self.pass(key, tokens, deadline).await?;
        self.judge(pass, request, tokens)
    }

    /// Waits until the state is up to date, and verifies the tokens of files.
    async fn pass(
        &self,
        key: &Arc<KeyInfo>,
        tokens: &[Token],
        deadline: Instant,
    ) -> Result<AnswerPass, RpcError> {
        let Some(signing) = self.signing_for(key, deadline).await? else {
            return Err(RpcError::NotReady {
                reason: "no leader with a key has made a signing key yet".into(),
            });
        };
        Ok(AnswerPass::new(key, signing, tokens))
    }

    /// Admits a request of a tenant about leases or delegations.
    async fn admit_tenant(
        &self,
        key: &Arc<KeyInfo>,
        request: &mut MetaRequest,
        tokens: &[Token],
        deadline: Instant,
    ) -> Result<Admitted, RpcError> {
        if matches!(
            request,
            MetaRequest::Watch { .. }
                | MetaRequest::LeaseSnapshots(_)
                | MetaRequest::Delegation(DelegationRequest::WritesBack)
        ) {
            return Ok(Admitted::Changed);
        }
        if let MetaRequest::Records(asked) | MetaRequest::LeaseFirmly(asked) = request {
            return self.admit_records(key, &mut asked.query, tokens);
        }
        let mut pass = self.pass(key, tokens, deadline).await?;
        match request {
            MetaRequest::Delegation(DelegationRequest::Records { inodes, .. }) => {
                inodes.truncate(DelegationUpdate::TAKE_MAX);
                self.within(&pass, |tenancy| tenancy.narrow_inodes(inodes))?;
            }
            MetaRequest::Change(change) => {
                change.then.truncate(ChangeRequest::THEN_MAX);
                self.within(&pass, |tenancy| tenancy.narrow_follow_ups(&mut change.then))?;
                pass.leased.clone_from(&change.then);
            }
            _ => {}
        }
        if let Some(update) = update_in(request) {
            pass.reserves =
                matches!(update.update, Update::Delegation(DelegationUpdate::Take { id_count: 1.., .. }));
            if let Some(refusal) = self.narrow_update(&pass, update, tokens)?
                && !self.is_answered(request)?
            {
                return match refusal {
                    FsError::Denied => Err(objection(key, Verdict::Outside)),
                    other => self.failed(other),
                };
            }
        }
        self.judge(pass, request, tokens)
    }

    /// The state may lag here, because [`RightsGuard::show`] judges again. A client that gets no records
    /// sends the query itself, and learns the reason.
    fn admit_records(
        &self,
        key: &Arc<KeyInfo>,
        query: &mut Query,
        tokens: &[Token],
    ) -> Result<Admitted, RpcError> {
        if let Some(signing) = self.reader.read(|view, _| namespace::signing(view))? {
            let pass = AnswerPass::new(key, signing, tokens);
            if self.within(&pass, |tenancy| {
                tenancy.narrow_guesses(query).and_then(|()| tenancy.allows_records(query))
            })? {
                return Ok(Admitted::Confined(Box::new(AnswerPass { leased: vec![query.clone()], ..pass })));
            }
        }
        Ok(Admitted::answered(MetaReply::Done))
    }

    /// Returns why a tenant's update must not run.
    fn narrow_update(
        &self,
        pass: &AnswerPass,
        request: &mut UpdateRequest,
        tokens: &[Token],
    ) -> Result<Option<FsError>, RpcError> {
        if let Some(reason) = request.update.describe().payload.excess() {
            return Err(RpcError::Refused { reason });
        }
        // Only its token proves whose an ended session was. Without it, the client sends ordinary updates.
        if let Update::Resend(resend) = &request.update
            && !tokens.iter().any(|token| {
                token.scope == Scope::Session(resend.session) && pass.signing.verifies(pass.key.serial, token)
            })
        {
            return Ok(Some(FsError::Stale));
        }
        let is_inside =
            self.within(pass, |tenancy| tenancy.narrow_update(request.session, &mut request.update))?;
        Ok((!is_inside).then_some(FsError::Denied))
    }

    fn within<R>(
        &self,
        pass: &AnswerPass,
        f: impl FnOnce(&mut Tenancy<'_>) -> Result<R, ViewError>,
    ) -> Result<R, RpcError> {
        self.reader.read(|view, _| f(&mut Tenancy::new(view, &pass.key, &pass.reached)?))
    }

    /// Admits a request if the key may use all inodes and blocks that it names.
    fn judge(
        &self,
        mut pass: AnswerPass,
        request: &mut MetaRequest,
        tokens: &[Token],
    ) -> Result<Admitted, RpcError> {
        if let MetaRequest::Query { query, reading, .. } = request {
            // `signing_for` has just made sure that the state is up to date, so a stale read is enough for
            // the query.
            *reading = Reading::Stale;
            pass.query = Some(query.clone());
        }
        let key = &pass.key;
        if let Some(update) = update_in(request) {
            require_readable_blocks(&pass.signing, key, update, tokens)?;
        }
        let uses = uses_of(request).ok_or_else(|| Denial::Forbidden.of(key, "may not make this request"))?;
        let ((verdict, is_names_only), delegations) = self.reader.read(|view, _| {
            let judged = pass.verdict(view, &uses)?;
            let is_missing = judged.0 == Verdict::NoDirectory;
            Ok((judged, if is_missing { namespace::delegations_on_the_way(view, key)? } else { Vec::new() }))
        })?;
        if verdict != Verdict::Allowed && !self.is_answered(request)? {
            let epoch = self.reader.map()?.epoch;
            return match (verdict, request) {
                (Verdict::Gone, MetaRequest::Update(_) | MetaRequest::Change(_)) => {
                    self.failed(FsError::Stale)
                }
                (Verdict::Gone, MetaRequest::Query { .. }) => self.stale().map(Admitted::answered),
                // The key's directory was not found, but a holder has a delegation on the path to it, so the
                // directory may exist at the holder. The client recalls these delegations and asks again.
                (_, MetaRequest::Query { .. }) if !delegations.is_empty() => {
                    let met = DelegationReply::Met {
                        result: Err(FsError::Denied),
                        claims: delegations,
                        epoch,
                        as_of: None,
                    };
                    Ok(Admitted::answered(MetaReply::Delegation(met)))
                }
                _ => Err(objection(key, verdict)),
            };
        }
        // The remembered reply is repeated, but no records go with it.
        if let (MetaRequest::Change(change), true) = (&*request, verdict != Verdict::Allowed) {
            *request = MetaRequest::Update(change.update.clone());
        }
        Ok(Admitted::Confined(Box::new(AnswerPass { is_names_only, ..pass })))
    }

    /// True if `request` is an update that was answered before. Applying such an update again only repeats
    /// the answer.
    fn is_answered(&self, request: &MetaRequest) -> Result<bool, RpcError> {
        let (MetaRequest::Update(update) | MetaRequest::Change(ChangeRequest { update, .. })) = request
        else {
            return Ok(false);
        };
        self.reader.read(|view, _| Ok(namespace::remembered(view, update.session, update.request)?.is_some()))
    }

    fn failed(&self, error: FsError) -> Result<Admitted, RpcError> {
        Ok(Admitted::answered(MetaReply::Updated { result: Err(error), epoch: self.reader.map()?.epoch }))
    }

    fn stale(&self) -> Result<MetaReply, RpcError> {
        let epoch = self.reader.map()?.epoch;
        Ok(MetaReply::Answered { result: Err(FsError::Stale), epoch, addresses: Vec::new(), as_of: None })
    }

    /// Returns the answer for a confined key, with tokens for the scopes that the answer names.
    pub(crate) async fn sign(
        &self,
        pass: &AnswerPass,
        mut reply: MetaReply,
        deadline: Instant,
    ) -> Result<(MetaReply, Vec<Token>), RpcError> {
        // Judge again: the answer may come from a later state than the first verdict, and a directory may
        // have moved meanwhile.
        if let Some(used) = pass.query.as_ref().and_then(Query::uses) {
            match self.reader.read(|view, _| pass.verdict(view, &[used]))? {
                (Verdict::Allowed, false) if !pass.is_names_only => {}
                (Verdict::Allowed, _) => return Ok((reply, Vec::new())),
                (Verdict::Gone, _) => return Ok((self.stale()?, Vec::new())),
                (verdict, _) => return Err(objection(&pass.key, verdict)),
            }
        }
        if let MetaReply::Flush(flush) = &mut reply {
            // Labels name the hosts and the keys of others.
            flush.waiting.values_mut().chain(flush.failed.values_mut()).for_each(String::clear);
        }
        let mut scopes = match &reply {
            MetaReply::Answered { result: Ok(reply), .. }
            | MetaReply::Claimed { reply, .. }
            | MetaReply::Delegation(DelegationReply::Met { result: Ok(reply), .. }) => {
                namespace::told_by_answer(reply)
            }
            // A token for a file of the past would open the live file too.
            MetaReply::Past { result: Ok(PastAnswer::At(reply @ QueryReply::Extents { .. })), .. } => {
                namespace::told_by_answer(reply)
            }
            MetaReply::Updated { result: Ok(reply), .. } | MetaReply::Changed { result: Ok(reply), .. } => {
                match reply {
                    // The holder will make these files without asking.
                    UpdateReply::Delegation(DelegationOutcome::Done { ids, .. }) if pass.reserves => {
                        ids.clone().map(InodeId).map(Scope::File).collect()
                    }
                    other => namespace::told_by_update(other),
                }
            }
            _ => Vec::new(),
        };
        match &mut reply {
            MetaReply::Records(brought) => scopes = self.show(pass, brought, deadline).await?,
            MetaReply::Delegation(DelegationReply::Records(records, _)) => {
                scopes = self.within(pass, |tenancy| tenancy.show_delegated(records))?;
            }
            MetaReply::Changed { then, .. } => {
                // The update is done, so a failure only leaves the records out.
                if let Some(mut brought) = then.take()
                    && let Ok(more) = self.show(pass, &mut brought, deadline).await
                {
                    scopes.extend(more);
                    *then = Some(brought);
                }
            }
            _ => {}
        }
        Ok((reply, pass.signing.sign(pass.key.serial, scopes)))
    }

    /// Judges leased records in a state that is at least as new as they are, and returns their scopes.
    async fn show(
        &self,
        pass: &AnswerPass,
        brought: &mut RecordsReply,
        deadline: Instant,
    ) -> Result<Vec<Scope>, RpcError> {
        if self.reader.read_at(|at, _, _| Ok(at))? < brought.as_of {
            self.linearizer.linearize(deadline).await?;
        }
        let is_revoked = self.reader.read(|view, _| namespace::is_revoked(view, pass.key.serial))?;
        let scopes = self.within(pass, |tenancy| tenancy.show_leased(&pass.leased, &mut brought.records))?;
        let scopes = if is_revoked { None } else { scopes };
        Ok(scopes.unwrap_or_else(|| {
            brought.records = Records::default();
            brought.refused = Vec::new();
            Vec::new()
        }))
    }
}

const fn update_in(request: &mut MetaRequest) -> Option<&mut UpdateRequest> {
    match request {
        MetaRequest::Update(update) | MetaRequest::Change(ChangeRequest { update, .. }) => Some(update),
        _ => None,
    }
}

/// Replaces all credentials in a request by those that the key allows. The queries of snapshots and of the
/// feed get the key itself.
fn map_users(users: KeyUsers, request: &mut MetaRequest) {
    let map = |cred: &mut Cred| *cred = users.map(cred);
    match request {
        MetaRequest::Space { cred, .. } | MetaRequest::Query { cred, .. } => map(cred),
        MetaRequest::Records(asked) | MetaRequest::LeaseFirmly(asked) => map(&mut asked.cred),
        _ => {}
    }
    let Some(UpdateRequest { cred, update, .. }) = update_in(request) else { return };
    map(cred);
    let of_holder = match update {
        Update::Delegation(update) => update,
        Update::MakeDelegated { batch, .. } | Update::CloneDelegated { batch, .. } => &mut **batch,
        Update::Resend(resend) => return resend.changes.iter_mut().for_each(|change| map(&mut change.cred)),
        _ => return,
    };
    if let DelegationUpdate::Batch { steps, .. } = of_holder {
        for step in steps {
            if let Logged::Change { cred, .. } = step {
                map(cred);
            }
        }
    }
}

/// If the request opens a session, writes the serial of the caller's key into the request.
fn mark_opener(request: &mut MetaRequest, serial: KeySerial) -> Admitted {
    if let Some(request) = update_in(request)
        && let Update::OpenSession(open) = &mut request.update
    {
        open.label = Opener::label(serial, &open.label);
        return Admitted::Changed;
    }
    Admitted::AsItIs
}

/// The files for which `tokens` contains a valid token of `key`.
fn reached(signing: &Signing, key: &KeyInfo, tokens: &[Token]) -> BTreeSet<InodeId> {
    let file = |token: &Token| if let Scope::File(inode) = token.scope { Some(inode) } else { None };
    tokens.iter().filter(|token| signing.verifies(key.serial, token)).filter_map(file).collect()
}

/// Refuses to publish bytes of another session's block, unless a token lets the caller read them already. If
/// they became part of the caller's own file, the caller would get such a token by reading that file.
fn require_readable_blocks(
    signing: &Signing,
    key: &KeyInfo,
    request: &UpdateRequest,
    tokens: &[Token],
) -> Result<(), RpcError> {
    // Each such extent has its own token, in the same order. So the work is linear.
    let mut tokens = tokens.iter().filter(|token| matches!(token.scope, Scope::Bytes { .. }));
    for extent in request.update.describe().payload.extents() {
        if let ExtentSource::Block { block, block_offset } = &extent.source
            && block.id.session != request.session
            && !tokens.next().zip(u32::try_from(extent.len).ok()).is_some_and(|(token, len)| {
                token.scope.lets_read(block, *block_offset, len) && signing.verifies(key.serial, token)
            })
        {
            return Err(
                Denial::Forbidden.of(key, format!("has not stored block {} in this session", block.id))
            );
        }
    }
    Ok(())
}

fn objection(key: &KeyInfo, verdict: Verdict) -> RpcError {
    let path = key.path.as_deref().unwrap_or("/");
    let users = match key.users {
        KeyUsers::Any => String::new(),
        KeyUsers::SquashRoot => " for all users but root".to_owned(),
        KeyUsers::Only { uid, .. } => format!(" for user {uid}"),
    };
    let why = match verdict {
        Verdict::NoDirectory => "but there is no such directory: make the directory with another key",
        Verdict::NoPermission => "and the permissions of this file forbid it",
        Verdict::Outside | Verdict::Gone | Verdict::Allowed => {
            "and has not reached this file or directory from there"
        }
    };
    Denial::Forbidden.of(key, format!("is bound to {path}{users}, {why} (EACCES)"))
}
