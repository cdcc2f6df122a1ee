//! Random requests and batches with a key for `/home/ann` learn nothing and change nothing outside of it,
//! while directories move out. With a key for some users, the same holds for all that only root may read or
//! change, while root closes directories.
//!
//! The model is the set of inodes outside, with a picture of each. No answer, token or recall may name one of
//! them, and their pictures stay the same. `POHMELFS_ROUNDS` sets the number of moves.

use std::collections::{BTreeMap, BTreeSet};

use pohmelfs::Client;
use pohmelfs_base::namespace::subjects;
use pohmelfs_base::types::*;
use pohmelfs_base::wire::Role;
use pohmelfs_base::wire::delegations::{DelegationReply, DelegationRequest};
use pohmelfs_base::wire::message::*;
use pohmelfs_base::wire::needs::uses_of;
use pohmelfs_base::wire::rights::RightsRequest;
use pohmelfs_kit::keyed::{Keyed, key, key_for};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::bounds::{give, name, naming};
use super::caller::{Caller, query};

/// Only names and contents outside have this word.
const SECRET: &str = "SECRET";
const HOLDER: Holder = Holder { client: 7, life: 0, seen: 0, told: 0, level: Level::NEWEST };

/// A client that follows no rule.
struct Ann {
    dice: StdRng,
    /// The user that the key makes of root.
    uid: u32,
    /// Inodes of root inside, whose attributes the key may see.
    guarded: BTreeSet<InodeId>,
    /// The leader and a follower.
    servers: [Caller; 2],
    holder: Holder,
    session: SessionId,
    ended: SessionId,
    delegation: u64,
    ended_delegation: u64,
    request: RequestId,
    tokens: BTreeMap<Scope, Token>,
    /// The inodes that requests name, inside and outside.
    dirs: Vec<InodeId>,
    files: Vec<InodeId>,
    outside: BTreeSet<InodeId>,
    /// Files that were never inside.
    secrets: BTreeSet<InodeId>,
    secret_extents: Vec<Extent>,
    /// How often each kind of answer came.
    seen: BTreeMap<&'static str, usize>,
}

impl Ann {
    /// Sends a request with its tokens, forges the missing ones, and holds the answer against the model.
    async fn send(&mut self, request: &MetaRequest) -> Option<MetaReply> {
        let named = uses_of(request).unwrap_or_default().into_iter().map(|(inode, _)| Scope::File(inode));
        let token =
            |scope| Some(Token { scope, ..*self.tokens.get(&scope).or(self.tokens.values().next())? });
        let tokens = Vec::from_iter(named.chain([Scope::Session(self.ended)]).filter_map(token));
        let is_leased = matches!(request, MetaRequest::Records(_)) && self.dice.random();
        let frame = if is_leased { kind::LEASED } else { kind::META };
        let (reply, tokens) =
            match self.servers.choose(&mut self.dice)?.meta_as(frame, request, &tokens).await {
                Ok(answer) => answer?,
                Err(error) => {
                    assert!(!error.to_string().contains(SECRET), "{error}");
                    *self.seen.entry("refusals").or_default() += usize::from(error.is_about_key());
                    return None;
                }
            };
        let is_clean = !format!("{reply:?}").contains(SECRET)
            && self.shown_by(&reply).iter().all(|inode| !self.outside.contains(inode))
            && tokens.iter().all(|token| !self.opens_secret(token.scope));
        assert!(is_clean, "{request:?}\ngot {reply:?}\nand {tokens:?}");
        self.tokens.extend(tokens.into_iter().map(|token| (token.scope, token)));
        Some(reply)
    }

    fn shown_by(&mut self, reply: &MetaReply) -> Vec<InodeId> {
        let (what, inodes) = match reply {
            MetaReply::Records(brought) | MetaReply::Changed { then: Some(brought), .. } => {
                self.holder.life = brought.terms.life;
                ("leased records", Vec::from_iter(subjects(&brought.records)))
            }
            MetaReply::Delegation(DelegationReply::Records(records, _)) => {
                ("delegated records", subjects(records).collect())
            }
            MetaReply::Answered { result: Ok(reply), .. }
            | MetaReply::Claimed { reply, .. }
            | MetaReply::Delegation(DelegationReply::Met { result: Ok(reply), .. }) => {
                ("answers", reply.attrs().iter().map(|attr| attr.inode).collect())
            }
            MetaReply::Updated {
                result: Ok(UpdateReply::Attr(attr) | UpdateReply::Made { attr, .. }),
                ..
            } => ("updates", vec![attr.inode]),
            _ => return Vec::new(),
        };
        assert!(what != "delegated records" || inodes.iter().all(|inode| !self.guarded.contains(inode)));
        *self.seen.entry(what).or_default() += usize::from(!inodes.is_empty());
        inodes
    }

    fn opens_secret(&self, scope: Scope) -> bool {
        let ExtentSource::Block { block, .. } = &self.secret_extents[0].source else { panic!("no block") };
        scope.lets_read(block, 0, 1) || matches!(scope, Scope::File(file) if self.outside.contains(&file))
    }

    /// Sends an update, alone or with a wish for records.
    async fn change(&mut self, update: Update) -> Option<UpdateReply> {
        self.request.0 += 1;
        let session = self.session;
        let request = self.request;
        let update =
            UpdateRequest { session, request, lowest_unanswered: request, cred: Cred::root(), update };
        let request = if self.dice.random() {
            MetaRequest::Update(update)
        } else {
            let then = vec![self.a_query(), self.a_query()];
            MetaRequest::Change(ChangeRequest { update, holder: self.holder, own: Vec::new(), then })
        };
        match self.send(&request).await? {
            MetaReply::Updated { result, .. } | MetaReply::Changed { result, .. } => result.ok(),
            other => panic!("{other:?}"),
        }
    }

    /// Begins a delegation. The leader refuses that for a moment after a move.
    async fn take(&mut self, inodes: Vec<InodeId>) -> InodeId {
        self.delegation += 1;
        let take = Update::Delegation(DelegationUpdate::Take { grant: self.delegation, inodes, id_count: 4 });
        pohmelfs_kit::until("a take", async || match self.change(take.clone()).await {
            Some(UpdateReply::Delegation(DelegationOutcome::Done { ids, .. })) => Ok(InodeId(ids.start)),
            other => Err(format!("{other:?}")),
        })
        .await
    }

    /// Also tries to begin the delegation again, and one that is not checked.
    async fn end_delegation(&mut self) {
        self.change(Update::Delegation(DelegationUpdate::Batch {
            grant: self.delegation,
            block: None,
            steps: vec![Logged::End],
        }))
        .await;
        for delegation in [self.delegation, 1] {
            let take = DelegationUpdate::Take { grant: delegation, inodes: Vec::new(), id_count: 0 };
            assert_eq!(self.change(Update::Delegation(take)).await, None);
        }
    }

    async fn open_session(&mut self) {
        let open = Update::OpenSession(OpenSession { ttl_ms: 60_000, label: String::new() });
        let Some(UpdateReply::Session { session, .. }) = self.change(open).await else {
            panic!("no session")
        };
        self.ended = self.session;
        self.ended_delegation = self.delegation;
        self.session = session;
        self.send(&MetaRequest::Rights(RightsRequest::Tokens(session))).await.unwrap();
    }

    fn an_inode(&mut self) -> InodeId {
        *if self.dice.random() { &self.dirs } else { &self.files }.choose(&mut self.dice).unwrap()
    }

    fn requests(&mut self) -> Vec<MetaRequest> {
        let [dir, file] = [&self.dirs, &self.files].map(|all| *all.choose(&mut self.dice).unwrap());
        naming(self.an_inode(), dir, file, self.session)
    }

    fn a_query(&mut self) -> Query {
        let inode = self.an_inode();
        let other = self.an_inode();
        let path = ["home", ["ann", "bob"].choose(&mut self.dice).unwrap(), "a"];
        let mut all = vec![
            Query::GetAttr { inode },
            Query::Parent { inode },
            Query::Walk { start: ROOT_INODE, names: path.map(name).into() },
            Query::Ahead {
                pages: vec![(inode, Cookie(0), 9), (other, Cookie(0), 9)],
                files: vec![inode, other],
            },
        ];
        for request in self.requests() {
            if let MetaRequest::Query { query, .. } = request {
                all.push(query);
            }
        }
        all.choose(&mut self.dice).unwrap().clone()
    }

    fn a_create(&mut self, kind: FileKind) -> MakeNode {
        let parent = *self.dirs.choose(&mut self.dice).unwrap();
        let name = name(&self.dice.random::<u16>().to_string());
        let content = Default::default();
        MakeNode { parent, name, kind, mode: 0o755, umask: 0, rdev: 0, content, exclusive: true }
    }

    fn an_update(&mut self, is_step: bool) -> Update {
        let inode = self.an_inode();
        let extents = self.secret_extents.clone();
        let mut all =
            vec![Update::Publish(Publish { inode, extents, grow_to: None, append: false, mtime: None })];
        all.extend(
            [FileKind::File, FileKind::Dir]
                .repeat(3)
                .into_iter()
                .map(|kind| Update::Make(self.a_create(kind))),
        );
        for request in self.requests() {
            if let MetaRequest::Update(request) = request {
                all.push(request.update);
            }
        }
        all.retain(|update| !is_step || update.can_be_logged());
        all.choose(&mut self.dice).unwrap().clone()
    }

    fn steps(&mut self) -> Vec<bytes::Bytes> {
        // Few random steps are allowed. This one is, and shows for which user it has run.
        if self.dice.random_ratio(1, 3) {
            let make = MakeNode { parent: *self.dirs.last().unwrap(), ..self.a_create(FileKind::File) };
            return vec![codec::encode(&Update::Make(make)).unwrap().into()];
        }
        let count = *[1, 1, 2, 3].choose(&mut self.dice).unwrap();
        (0..count).map(|_| codec::encode(&self.an_update(true)).unwrap().into()).collect()
    }

    async fn send_batch(&mut self) {
        let piggybacked = self.dice.random_ratio(1, 5).then(|| self.a_create(FileKind::File));
        let inodes = [&self.dirs[..], &self.files].concat();
        self.take(inodes.clone()).await;
        self.send(&MetaRequest::Delegation(DelegationRequest::Records {
            session: self.session,
            inodes,
            with_cluster: true,
        }))
        .await;
        if let Some(make) = &piggybacked {
            let steps = vec![Logged::Release(make.parent)];
            self.change(Update::Delegation(DelegationUpdate::Batch {
                grant: self.delegation,
                block: None,
                steps,
            }))
            .await;
        }
        let step = |update| Logged::Change { at: Timestamp(1), cred: Cred::root(), update };
        let batch = DelegationUpdate::Batch {
            grant: self.delegation,
            block: None,
            steps: self.steps().into_iter().map(step).collect(),
        };
        let update = match piggybacked {
            Some(make) => Update::MakeDelegated { batch: batch.into(), make, number: 1 },
            None => Update::Delegation(batch),
        };
        let is_done = matches!(
            self.change(update).await,
            Some(UpdateReply::Delegation(DelegationOutcome::Done { .. }))
        );
        *self.seen.entry("batches").or_default() += usize::from(is_done);
        self.end_delegation().await;
    }

    async fn resend(&mut self, made: InodeId) {
        let expected = || Expected { made: Some(made), ..Expected::default() };
        let resent = |update| Resent { at: Timestamp(1), cred: Cred::root(), update, expected: expected() };
        let changes = self.steps().into_iter().map(resent).collect();
        let reply = self
            .change(Update::Resend(Resend {
                session: self.ended,
                delegation: self.ended_delegation,
                changes,
            }))
            .await;
        *self.seen.entry("resends").or_default() += usize::from(reply.is_some());
    }

    /// `reserved` is an id of the delegation that has ended with the last session.
    async fn act(&mut self, reserved: InodeId) {
        for _ in 0..20 {
            self.send(&MetaRequest::KeepAlive(KeepAlive { session: self.session, handles: Vec::new() }))
                .await;
            for _ in 0..4 {
                let holder = self.holder;
                let cred = Cred::root();
                let asked = self.a_query();
                self.send(&query(asked.clone())).await;
                self.send(&MetaRequest::Records(RecordsRequest {
                    holder,
                    cred,
                    query: asked,
                    epoch: Epoch(1),
                }))
                .await;
            }
            self.send_batch().await;
            self.resend(reserved).await;
            let update = self.an_update(false);
            self.change(update).await;
            // An answered request id passes the guard, whatever the request names.
            self.request.0 -= 1;
            let read = Accessed { inode: self.an_inode(), before: Timestamp(0), at: Timestamp(1) };
            self.change(Update::Accessed(vec![read])).await;
        }
    }

    /// The directories outside with their names, and the secret files. Each change of an inode raises its
    /// version. Files that have moved out are left out: the key keeps them.
    async fn picture(&mut self, judge: &Caller, way: [InodeId; 3]) -> BTreeMap<InodeId, String> {
        let ask = async |asked| match judge.meta(&query(asked), &[]).await.unwrap().0 {
            MetaReply::Answered { result, .. } => result.unwrap(),
            other => panic!("an inode outside is claimed or delegated: {other:?}"),
        };
        let mut picture = BTreeMap::new();
        let mut dirs = vec![ROOT_INODE];
        dirs.extend(self.guarded.iter().filter(|inode| !self.files.contains(inode)));
        while let Some(inode) = dirs.pop() {
            let page = ask(Query::ReadDir { inode, after: Cookie(0), limit: 4096, with_attrs: false }).await;
            let QueryReply::Page { entries, .. } = &page else { panic!("{page:?}") };
            let below = entries.iter().filter(|entry| entry.kind == FileKind::Dir && entry.inode != way[2]);
            dirs.extend(below.map(|entry| entry.inode));
            picture.insert(inode, format!("{page:?}"));
        }
        picture.extend(self.secrets.iter().map(|file| (*file, String::new())));
        for (inode, text) in &mut picture {
            *text += &format!("{:?}", ask(Query::GetAttr { inode: *inode }).await.attrs());
        }
        let is_outside = |inode: &InodeId| !way.contains(inode) && !self.guarded.contains(inode);
        self.outside = picture.keys().copied().filter(is_outside).collect();
        // Whoever has reached a file may give it another name, which raises its version.
        for &inode in self.files.iter().filter(|file| self.guarded.contains(file)) {
            let Attr { mode, size, used, mtime, .. } = *ask(Query::GetAttr { inode }).await.attrs()[0];
            let xattr = ask(Query::GetXattr { inode, name: "user.a".into() }).await;
            picture.insert(inode, format!("{:?}", (mode, size, used, mtime, xattr)));
        }
        picture
    }

    async fn plant_secret(&mut self, admin: &Client, dir: &str) {
        let file = put(admin, &format!("{dir}/{SECRET}"), SECRET).await;
        self.secrets.insert(file);
        self.files.push(file);
    }

    /// Makes a directory of root that the key may search but not list, with a file `a` that it may not read.
    async fn plant_guarded(&mut self, admin: &Client) {
        let parent = admin.mkdir("/home/ann/roots", 0o711).await.unwrap().inode;
        let file = put(admin, "/home/ann/roots/a", SECRET).await;
        give(admin, "/home/ann/roots/a", 0, 0o600).await;
        admin.setxattr_at(file, "user.a", SECRET, XattrMode::Any).await.unwrap();
        self.plant_secret(admin, "/home/ann/roots").await;
        self.send(&query(Query::Lookup { parent, name: name("a") })).await.unwrap();
        self.guarded.extend([parent, file]);
        self.dirs.extend([parent; 2]);
        self.files.extend([file; 3]);
    }

    /// Takes the directory `leaves` from the key, and returns its new path.
    async fn take_away(&mut self, admin: &Client, number: usize) -> String {
        let path = format!("{}/left-{number}", if self.uid == 0 { "" } else { "/home/ann" });
        admin.rename("/home/ann/leaves", &path, RenameMode::Replace).await.unwrap();
        if self.uid != 0 {
            give(admin, &path, 0, 0o700).await;
            self.guarded.insert(admin.stat(&path).await.unwrap().inode);
        }
        path
    }

    /// Takes a new directory, and goes on when the key has lost it.
    async fn round(&mut self, admin: &Client, judge: &Caller, way: [InodeId; 3], number: usize) {
        let reserved = self.take(Vec::new()).await;
        self.change(Update::CloseSession).await.unwrap();
        self.open_session().await;
        for path in ["/home/ann/leaves/deep".to_owned(), format!("/home/ann/stays-{number}")] {
            let parent = admin.mkdir_all(&path, 0o755).await.unwrap().inode;
            let file = put(admin, &format!("{path}/a"), "open").await;
            give(admin, &path, self.uid, 0o755).await;
            give(admin, &format!("{path}/a"), self.uid, 0o644).await;
            if self.uid != 0 && self.dice.random() {
                admin.setxattr_at(file, "trusted.a", SECRET, XattrMode::Any).await.unwrap();
            }
            self.send(&query(Query::Lookup { parent, name: name("a") })).await.unwrap();
            self.dirs.extend([parent; 2]);
            self.files.extend([file; 2]);
        }
        for has_left in [false, true] {
            if has_left {
                let path = self.take_away(admin, number).await;
                self.plant_secret(admin, &format!("{path}/deep")).await;
            }
            let before = self.picture(judge, way).await;
            self.act(reserved).await;
            assert_eq!(self.picture(judge, way).await, before);
            let stays = admin.stat(format!("/home/ann/stays-{number}")).await.unwrap().inode;
            for made in admin.page_with_attrs(stays, Cookie(0), 999).await.unwrap().0 {
                assert!(
                    made.seen.attr.uid == self.uid || self.guarded.contains(&made.seen.attr.inode),
                    "{made:?}"
                );
            }
        }
    }
}

async fn put(admin: &Client, path: &str, contents: &str) -> InodeId {
    admin.put(contents.as_bytes(), path, Default::default()).await.unwrap().inode
}

/// Confirms recalls, so that no update waits for the end of a lease.
async fn confirm_recalls(server: Caller, never_inside: BTreeSet<InodeId>) {
    let mut holder = HOLDER;
    loop {
        let watch = MetaRequest::Watch { holder, wait_ms: 100, prolongs: false };
        let MetaReply::Watched(terms) = server.meta(&watch, &[]).await.unwrap().0 else { panic!("no terms") };
        assert!(terms.recalls.iter().all(|recall| !never_inside.contains(&recall.inode)), "{terms:?}");
        let told = terms.recalls.last().map_or(holder.told, |recall| recall.number);
        holder = Holder { life: terms.life, seen: told, told, ..holder };
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of random_requests_of_a_key_for_users_get_none_of_the_rights_of_root"]
async fn random_requests_of_a_bound_key_stay_in_its_directory() {
    Box::pin(send_random_requests(KeyUsers::Any, pohmelfs_kit::rounds(3))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn random_requests_of_a_key_for_users_get_none_of_the_rights_of_root() {
    for users in [KeyUsers::SquashRoot, KeyUsers::Only { uid: 1000, gid: 1000 }] {
        Box::pin(send_random_requests(users, pohmelfs_kit::rounds(1))).await;
    }
}

async fn send_random_requests(users: KeyUsers, round_count: usize) {
    let (keyed, admin) = Keyed::start(3, 1).await;
    let mkdir = async |path| admin.mkdir(path, 0o755).await.unwrap().inode;
    let way = [ROOT_INODE, mkdir("/home").await, mkdir("/home/ann").await];
    let bob = mkdir("/home/bob").await;
    let large = put(&admin, "/home/bob/a", &SECRET.repeat(2000)).await;
    let own = KeyInfo { users, ..key_for("/home/ann") };
    let servers = [keyed.cluster.leader().await, keyed.cluster.follower().await];
    let judge = Caller::new(&keyed, servers[0], &key(KeyRole::Admin), Role::Client);
    let mut ann = Ann {
        dice: StdRng::seed_from_u64(pohmelfs_kit::seed()),
        servers: servers.map(|server| Caller::new(&keyed, server, &own, Role::Client)),
        uid: users.map(&Cred::root()).uid,
        guarded: BTreeSet::new(),
        holder: HOLDER,
        session: SessionId(0),
        ended: SessionId(0),
        delegation: DelegationUpdate::CHECKED_MIN,
        ended_delegation: 0,
        request: RequestId(0),
        tokens: BTreeMap::new(),
        dirs: [&way[..], &[bob]].concat(),
        files: vec![large],
        outside: BTreeSet::new(),
        secrets: [large].into(),
        secret_extents: admin.extents_page(large, 0, 9).await.unwrap().extents,
        seen: BTreeMap::new(),
    };
    for dir in ["", "/home", "/home/bob"] {
        ann.plant_secret(&admin, dir).await;
    }
    give(&admin, "/home/ann", ann.uid, 0o755).await;
    if users != KeyUsers::Any {
        ann.plant_guarded(&admin).await;
    }
    let dir_count = ann.dirs.len();
    let file_count = ann.files.len();
    let rounds = async {
        ann.open_session().await;
        for number in 0..round_count {
            ann.round(&admin, &judge, way, number).await;
            ann.dirs.truncate(dir_count);
            ann.files.truncate(file_count);
            // This would recall a lease on the directory.
            put(&admin, &format!("/home/bob/{number}"), SECRET).await;
        }
    };
    tokio::select! {
        () = Box::pin(rounds) => {}
        () = confirm_recalls(Caller::new(&keyed, servers[0], &own, Role::Client), [bob].into()) => {}
    }
    println!("{:?}", ann.seen);
    assert_eq!(ann.seen.values().filter(|count| **count > 0).count(), 7, "a kind of request never worked");
    assert_eq!(keyed.cluster.check().await, Vec::<String>::new());
}
