//! Answers one request: checks its signature, and runs its operation with the rights of the access key.
//!
//! Holds: without a valid signature, a request learns only whether the gateway is ready, its metrics, what
//! the CORS rules of a bucket allow, and what is public (`calls/public`).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::HeaderMap;
use hyper::body::Incoming;
use hyper::http::request::Parts;
use tokio::sync::{Notify, Semaphore};

use crate::bucket::Bucket;
use crate::calls::call::Call;
use crate::calls::{self, cors, encryption, forms, parts, public};
use crate::client::{Client, ConsumerMeter, on_behalf};
use crate::consumers::RequestMeter;
use crate::credentials::Credentials;
use crate::limits::{AccessLimits, LimitedBody};
use crate::metrics::{CountedBody, Metrics};
use crate::object_age::nanos;
use crate::options::Options;
use crate::preflights::Preflights;
use crate::protocol::body::{Inflow, RequestBody};
use crate::protocol::error::{Code, Error, Result};
use crate::protocol::request::S3Request;
use crate::protocol::response::{Response, ResponseBody};
use crate::protocol::signature::{Chain, FormSignature, Signature};
use crate::protocol::signature_v2;
use crate::runtime::{self, Failures};
use crate::types::audit::Via;
use crate::types::objects::{AccessKey, Credential, UMASK};
use crate::types::{Cred, FileKind, InodeId, ROOT_INODE, Timestamp};

/// Bytes of XML that may be arriving at one time.
const DOCUMENTS_LEN_MAX: usize = 64 << 20;
/// How many reads pass their blocks on without a copy. Each may keep two blocks beyond the gateway's memory.
const SHARING_MAX: usize = 16;
/// Longest wait of `/readyz` for the cluster. Probes give up after a few seconds.
const READY_TIME: Duration = Duration::from_secs(2);

pub(crate) struct S3Service {
    /// It has the rights of root.
    client: Client,
    scheme: &'static str,
    options: Options,
    /// The rights of requests without a signature, if the operator allows any.
    anonymous: Option<Credential>,
    credentials: Credentials,
    pub(crate) limits: AccessLimits,
    consumers: Arc<ConsumerMeter>,
    preflights: Preflights,
    documents: Semaphore,
    sharing: Arc<Semaphore>,
    pub(crate) metrics: Arc<Metrics>,
}

impl S3Service {
    pub(crate) fn new(client: &Client, scheme: &'static str, mut options: Options) -> Self {
        let client = client.with_cred(Cred::root()).with_umask(UMASK);
        let credentials = Credentials::new(client.clone());
        let documents = Semaphore::new(DOCUMENTS_LEN_MAX);
        options.domain.make_ascii_lowercase();
        Self {
            limits: AccessLimits::new(client.clone()),
            consumers: Arc::default(),
            preflights: Preflights::new(client.clone()),
            client,
            scheme,
            anonymous: options
                .public_buckets
                .clone()
                .map(|path| Credential { key: public::access(path), keeps_locks: false }),
            options,
            credentials,
            documents,
            sharing: Arc::new(Semaphore::new(SHARING_MAX)),
            metrics: Arc::default(),
        }
    }

    /// Notifies `signed` if the signature is right.
    pub(crate) async fn answer(
        &self,
        request: hyper::Request<Incoming>,
        peer: IpAddr,
        signed: &Notify,
    ) -> hyper::Response<LimitedBody> {
        let (parts, incoming) = request.into_parts();
        let began = runtime::now();
        let method = parts.method.clone();
        let uri = parts.uri.clone();
        let id = format!("{:016X}", runtime::random_u64());
        let mut inflow = Inflow::new(incoming, parts.headers.contains_key("expect"));
        let mut cors = HeaderMap::new();
        let answered = Box::pin(self.run(parts, peer, &mut inflow, &mut cors, signed)).await;
        let mut response = answered.unwrap_or_else(|error| {
            static FAILURES: Failures = Failures::new();
            let is_ours = error.code.status() >= 500 && error.code != Code::NotImplemented;
            if is_ours && let Some(failures) = FAILURES.failed(error.code.status()) {
                logs::warn!(request = %id, %method, path = uri.path(), %error, failures, "request failed");
            }
            Response::error(&error, &id)
        });
        logs::debug!(request = %id, %method, path = uri.path(), status = response.status, "request answered");
        response.headers.extend(cors);
        let allowance = inflow.take_allowance();
        let meter = inflow.meter.take();
        let closes = (!inflow.drain().await).then_some("close");
        self.metrics.count(method.as_str(), response.status, began.elapsed(), inflow.len);
        let response =
            response.with("x-amz-request-id", id).with("vary", "Origin").with_some("connection", closes);
        response
            .finish()
            .map(|payload| LimitedBody::new(CountedBody(payload, self.metrics.clone()), allowance, meter))
    }

    async fn run(
        &self,
        parts: Parts,
        peer: IpAddr,
        inflow: &mut Inflow,
        cors: &mut HeaderMap,
        signed: &Notify,
    ) -> Result<Response> {
        let mut request = S3Request::new(parts, &self.options.domain)?;
        match (
            request.method.as_str(),
            request.uri.path(),
            request.uri.query(),
            request.header("authorization"),
        ) {
            ("OPTIONS", ..) => return Box::pin(self.preflight(&request)).await.map_err(without_details),
            ("GET" | "HEAD", "/healthz", None, None) => return Ok(Response::empty(200)),
            ("GET" | "HEAD", "/readyz", None, None) => {
                let late = |_| Code::ServiceUnavailable.because("the cluster does not answer in time");
                runtime::timeout(READY_TIME, self.credentials.paths()).await.map_err(late)??;
                return Ok(Response::empty(200));
            }
            ("GET", "/metrics", None, None) => {
                let payload = ResponseBody { first: self.metrics.text().into(), rest: None };
                return Ok(Response { payload, ..Response::empty(200) }
                    .with("content-type", "text/plain; version=0.0.4"));
            }
            _ => {}
        }
        if request.is_form() {
            return Box::pin(self.run_form(request, peer, inflow, cors, signed))
                .await
                .map_err(without_details);
        }
        if let Some(access) = self.anonymous.as_ref()
            && !request.is_signed()
            && !request.bucket.is_empty()
        {
            inflow.meter = Some(RequestMeter::begin(&self.consumers, None));
            let call = Call { is_anonymous: true, ..self.call(&request, access) };
            *cors = cors::of_call(&call).await.map_err(without_details)?;
            return call
                .consumer()
                .over(Box::pin(calls::run_anonymous(&call)))
                .await
                .map_err(without_details);
        }
        let (access, chain) = self.verify(&mut request).await?;
        signed.notify_one();
        self.admit(&access.key, inflow).await;
        request.restore_headers()?;
        let call = self.call(&request, &access);
        *cors = cors::of_call(&call).await?;
        let mut body = RequestBody::new(&request, inflow, chain)?;
        let running = call.consumer().over(calls::route(&call, &mut body)?);
        let response = on_behalf(via(&access.key, peer), running).await?;
        Ok(encryption::confirm(&call, response))
    }

    /// Waits for the turn of a signed request, and counts it.
    async fn admit(&self, access: &AccessKey, inflow: &mut Inflow) {
        self.limits.admit(access, inflow).await;
        inflow.meter = Some(RequestMeter::begin(&self.consumers, Some(access)));
    }

    async fn verify(&self, request: &mut S3Request) -> Result<(Arc<Credential>, Chain)> {
        let now = runtime::wall_clock().secs();
        if let Some(id) = signature_v2::key_id(request) {
            let access = self.credentials.get(id).await?;
            signature_v2::verify(request, &access.key.secret, now)?;
            // Version 2 has no signed chunks, and none matches a chain without time and scope.
            let chain = Chain::new(&access.key.secret, "", "");
            return Ok((access, chain));
        }
        let signature = Signature::of(request, now)?;
        let access = self.credentials.get(signature.key_id).await?;
        signature.verify(request, &access.key.secret).map(|chain| (access, chain))
    }

    async fn run_form(
        &self,
        mut request: S3Request,
        peer: IpAddr,
        inflow: &mut Inflow,
        cors: &mut HeaderMap,
        signed: &Notify,
    ) -> Result<Response> {
        let mut form = inflow.form(&request).await?;
        let fields = std::mem::take(&mut form.fields);
        let signature = FormSignature::of(&fields)?;
        let access = self.credentials.get(signature.key_id).await?;
        signature.verify(&access.key.secret)?;
        // So the page can read why its form is refused.
        *cors = cors::of_call(&self.call(&request, &access)).await?;
        let lengths = forms::adopt(&mut request, &fields)?;
        signed.notify_one();
        self.admit(&access.key, inflow).await;
        let mut body = RequestBody::of_form(&request, inflow, form, lengths)?;
        let call = self.call(&request, &access);
        let running = call.consumer().over(Box::pin(calls::run_form(&call, &mut body, &fields)));
        let response = on_behalf(via(&access.key, peer), running).await?;
        Ok(encryption::confirm(&call, response))
    }

    fn call<'r>(&'r self, request: &'r S3Request, credential: &'r Credential) -> Call<'r> {
        let Credential { key: ref access, keeps_locks } = *credential;
        let client = self.client.with_cred(Cred { uid: access.uid, gid: access.gid, groups: Vec::new() });
        let Self { options, scheme, documents, sharing, .. } = self;
        Call {
            request,
            access,
            keeps_locks,
            client,
            is_anonymous: false,
            options,
            scheme,
            documents,
            sharing,
        }
    }

    async fn preflight(&self, request: &S3Request) -> Result<Response> {
        let is_whole =
            request.header("origin").and(request.header("access-control-request-method")).is_some();
        Code::InvalidRequest
            .unless(is_whole, "a preflight needs Origin and Access-Control-Request-Method")?;
        let id = request.text("X-Amz-Credential").split_once('/').map(|(id, _)| id);
        let id = id.or(signature_v2::key_id(request));
        let mut dirs = match id {
            Some(id) => [self.credentials.get(id).await?.key.path.clone()].into(),
            None => self.credentials.paths().await?,
        };
        dirs.extend(self.options.public_buckets.clone());
        let headers = match self.preflights.permission(request, dirs.clone()).await {
            // The bucket may belong to a key that was made a moment ago.
            Err(error) if error.code == Code::AccessForbidden && id.is_none() => {
                let newer = &self.credentials.paths_within(Duration::ZERO).await? - &dirs;
                self.preflights.permission(request, newer).await?
            }
            headers => headers?,
        };
        Ok(Response { headers, ..Response::empty(200) })
    }

    /// Tells the cluster the busiest access keys. Never returns.
    pub(crate) async fn report_consumers(&self) {
        self.client.report_consumers(&self.consumers).await;
    }

    /// Removes the uploads that have got no part for so long.
    pub(crate) async fn sweep(&self, age: Duration) -> Result<()> {
        let since = Timestamp(runtime::wall_clock().0.saturating_sub(nanos(age)));
        for bucket in self.buckets().await?.into_keys() {
            if let Err(error) =
                Box::pin(parts::remove_if(&self.client, bucket, |dir, _| dir.mtime < since)).await
            {
                logs::warn!(%bucket, %error, "cannot remove abandoned uploads");
            }
        }
        Ok(())
    }

    /// The buckets of all access keys, with the rights of root.
    pub(crate) async fn buckets(&self) -> Result<BTreeMap<InodeId, Bucket>> {
        let mut buckets = BTreeMap::new();
        for path in self.credentials.paths().await? {
            let trail = self.client.find_object(ROOT_INODE, &path, &[], false).await?;
            let Some(top) = trail.steps.get(path.len()).filter(|top| top.kind == FileKind::Dir) else {
                continue;
            };
            let mut entries = self.client.readdir_at(top.inode, false);
            while let Some(entry) = entries.next().await? {
                if entry.kind == FileKind::Dir {
                    let path = [&path[..], &[entry.name]].concat();
                    buckets.insert(entry.inode, Bucket { client: self.client.clone(), path });
                }
            }
        }
        Ok(buckets)
    }
}

/// The author of a request, for the audit log.
fn via(access: &AccessKey, peer: IpAddr) -> Via {
    let address = peer.to_canonical().to_string();
    Via::Request { name: access.name.clone(), id: access.id.clone(), uid: access.uid, address }
}

/// A failure as the visitors of a site may see it. Its own text may name servers, so only the log gets that.
fn without_details(error: Error) -> Error {
    static FAILURES: Failures = Failures::new();
    if !matches!(error.code, Code::InternalError | Code::ServiceUnavailable) {
        return error;
    }
    if let Some(failures) = FAILURES.failed(error.code.status()) {
        logs::warn!(%error, failures, "a form or an anonymous request failed");
    }
    error.code.because("the request has failed: the gateway's log has the cause")
}
