//! The HTTP endpoints, and the OpenAPI document that describes them.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::Response;
use axum::routing::get;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::Semaphore;
use utoipa::{OpenApi, ToSchema};

use super::answer::{code, error, json, refuse, text};
use super::login::Audience;
use super::origins::WebOrigins;
use super::{docs, login, metrics, page};
use crate::net::Key;
use crate::runtime;
use crate::types::Cookie;
use crate::wire::PageTopic;
use crate::wire::message::Topic;
use crate::wire::status::clients::{Clients, Locks};
use crate::wire::status::consumers::Consumers;
use crate::wire::status::holdings::{Holdings, PastFiles, TrashStatus};
use crate::wire::status::{
    Activity, ClusterStatus, Files, History, PathStatus, ServerStatus, StatusError, StatusSource, Usage,
};

/// Maximum number of requests that are handled at the same time. It exceeds the number of processors, because
/// a request for the cluster's status may wait for other servers.
const IN_FLIGHT_MAX: usize = 32;
/// How long a request may wait for its turn before the answer is 503 (busy).
const TURN_TIMEOUT: Duration = Duration::from_secs(2);
/// Longest time for one answer. A `StatusSource` uses shorter timeouts for the requests that it sends itself.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest path of the filesystem (`PATH_MAX` of Linux).
const PATH_LEN_MAX: usize = 4096;
/// Longest request target in bytes. It has room for the endpoint and for a path of `PATH_LEN_MAX` bytes, even
/// if each byte is percent-encoded as three.
const TARGET_LEN_MAX: usize = 3 * PATH_LEN_MAX + 64;

/// State shared by the handlers.
pub(super) struct App {
    source: Arc<dyn StatusSource>,
    answered: Mutex<metrics::Answered>,
    turns: Semaphore,
    origins: WebOrigins,
    lists_files: bool,
}

type Shared = State<Arc<App>>;
type Report<'a> = futures::future::BoxFuture<'a, Result<String, StatusError>>;

pub(super) fn router(source: Arc<dyn StatusSource>, lists_files: bool, key: Option<Key>) -> Router {
    let app = Arc::new(App {
        source,
        answered: Mutex::default(),
        turns: Semaphore::new(IN_FLIGHT_MAX),
        origins: WebOrigins::default(),
        lists_files,
    });
    let admins = axum::middleware::from_fn_with_state((key.clone(), Audience::Admins), login::guard);
    Router::new()
        .route("/lookup", get(lookup))
        .route("/files", get(files))
        .route("/usage", get(usage))
        .route("/holdings", get(holdings))
        .route("/trash", get(trash))
        .route("/snapshot", get(snapshot))
        .route("/clients", get(clients))
        .route("/locks", get(locks))
        // The routes above show names of files or keys, so they may need a login token. Of the routes below,
        // only the first needs one.
        .route_layer(axum::middleware::from_fn_with_state((key, Audience::Readers), login::guard))
        .route("/consumers", get(consumers).route_layer(admins))
        .route("/", get(status_page))
        .route("/healthz", get(healthz))
        .route("/readyz", get(readyz))
        .route("/status", get(status))
        .route("/cluster", get(cluster))
        .route("/activity", get(activity))
        .route("/history", get(history))
        .route("/metrics", get(prometheus))
        .route("/openapi.json", get(openapi_json))
        .route("/docs", get(docs_page))
        .fallback(async || {
            refuse(StatusCode::NOT_FOUND, code::NO_SUCH_PAGE, "no such page", "see /docs for all pages")
        })
        .method_not_allowed_fallback(async || {
            let hint = "use GET: all pages are read-only";
            refuse(StatusCode::METHOD_NOT_ALLOWED, code::METHOD, "method not allowed", hint)
        })
        .layer(axum::middleware::from_fn_with_state(app.clone(), bounded))
        .with_state(app)
}

/// Wraps each handler: checks lengths, waits until few enough requests are in flight, limits the time, sets
/// common headers, counts requests.
async fn bounded(State(app): Shared, request: Request, next: Next) -> Response {
    let path = known_path(request.uri().path());
    let mut response = turn(&app, request, next).await;
    let headers = response.headers_mut();
    headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    *app.answered.lock().entry((path, response.status().as_u16())).or_default() += 1;
    response
}

async fn turn(app: &App, request: Request, next: Next) -> Response {
    let target = request.uri().path_and_query().map_or(0, |t| t.as_str().len());
    if target > TARGET_LEN_MAX {
        let hint = format!("a path has at most {PATH_LEN_MAX} bytes");
        return refuse(StatusCode::URI_TOO_LONG, code::TOO_LONG, "the request target is too long", hint);
    }
    let Ok(Ok(_turn)) = runtime::timeout(TURN_TIMEOUT, app.turns.acquire()).await else {
        let what = format!("the server is busy with {IN_FLIGHT_MAX} other requests");
        return refuse(StatusCode::SERVICE_UNAVAILABLE, code::BUSY, what, "try again later, and less often");
    };
    // Dropping a handler at the timeout loses nothing: all handlers only read.
    runtime::timeout(ANSWER_TIMEOUT, share(app, request, next)).await.unwrap_or_else(|_| {
        let what = format!("no answer within {} s", ANSWER_TIMEOUT.as_secs());
        refuse(
            StatusCode::GATEWAY_TIMEOUT,
            code::TIMED_OUT,
            what,
            "/status answers without asking other servers",
        )
    })
}

/// Lets the status pages of the cluster's other servers read the answer across origins.
async fn share(app: &App, request: Request, next: Next) -> Response {
    let origin = request.headers().get(header::ORIGIN).cloned();
    let mut response = next.run(request).await;
    if let Some(origin) = origin
        && app.origins.has_page(&*app.source, origin.to_str().unwrap_or_default()).await
    {
        response.headers_mut().insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    }
    response
}

/// The path as a metric label. Unknown paths become "other", so that clients cannot create time series
/// without limit.
fn known_path(path: &str) -> &'static str {
    const KNOWN: &[&str] = &[
        "/",
        "/healthz",
        "/readyz",
        "/status",
        "/cluster",
        "/lookup",
        "/activity",
        "/history",
        "/files",
        "/usage",
        "/holdings",
        "/trash",
        "/snapshot",
        "/clients",
        "/locks",
        "/consumers",
        "/metrics",
        "/openapi.json",
        "/docs",
    ];
    KNOWN.iter().find(|k| **k == path).copied().unwrap_or("other")
}

/// Response of `/healthz`.
#[derive(Serialize, ToSchema)]
struct Alive {
    /// Always true: a process that answers is alive.
    alive: bool,
}

/// Response of `/readyz`.
#[derive(Serialize, ToSchema)]
struct Ready {
    /// True if the server can do its work now.
    ready: bool,
    /// Why the server is not ready; empty if it is.
    reason: String,
    /// Problems that do not stop the server.
    #[serde(rename = "troubles")]
    failed_checks: Vec<String>,
    /// Name of the server.
    name: String,
}

/// Whether the process is alive.
#[utoipa::path(get, path = "/healthz", tag = "health", responses((status = 200, body = Alive)))]
async fn healthz() -> Response {
    json(StatusCode::OK, &Alive { alive: true })
}

/// Whether the server can do its work now; if not, 503 with the reason.
#[utoipa::path(get, path = "/readyz", tag = "health",
    responses((status = 200, body = Ready), (status = 503, body = Ready, description = "Not ready, and why")))]
async fn readyz(State(app): Shared) -> Response {
    let server = app.source.server().await;
    let status = if server.ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let failed_checks = server.failed_checks.into_iter().map(|check| check.what).collect();
    json(status, &Ready { ready: server.ready, reason: server.reason, failed_checks, name: server.name })
}

/// This server: identity, readiness, and the figures of its role.
#[utoipa::path(get, path = "/status", tag = "status", responses((status = 200, body = ServerStatus)))]
async fn status(State(app): Shared) -> Response {
    json(StatusCode::OK, &app.source.server().await)
}

/// The whole cluster: health with reasons, all servers, groups, totals. Every server answers this.
#[utoipa::path(get, path = "/cluster", tag = "status",
    responses((status = 200, body = ClusterStatus), (status = 503, body = StatusError)))]
async fn cluster(State(app): Shared) -> Response {
    match app.source.cluster().await {
        Ok(status) => json(StatusCode::OK, &status),
        Err(e) => error(&e),
    }
}

/// The file at a path: attributes, extents, and the addresses of all replicas of each block.
#[utoipa::path(get, path = "/lookup", tag = "namespace",
    params(("path" = String, Query, description = "Absolute path; bytes that are not text are percent-encoded, \
        `+` stands for itself", example = "/")),
    responses((status = 200, body = PathStatus), (status = 400, body = StatusError),
        (status = 404, body = StatusError), (status = 503, body = StatusError)))]
async fn lookup(State(app): Shared, request: Request) -> Response {
    let path = match path_of(request.uri().query().unwrap_or_default()) {
        Ok(path) => path,
        Err(what) => return bad_query(request.uri().path(), what),
    };
    match app.source.lookup(path).await {
        Ok(found) => json(StatusCode::OK, &found),
        Err(e) => error(&e),
    }
}

/// Who does what now: clients, servers, background work.
#[utoipa::path(get, path = "/activity", tag = "status",
    responses((status = 200, body = Activity), (status = 503, body = StatusError)))]
async fn activity(State(app): Shared) -> Response {
    report(app.source.report(Topic::Activity)).await
}

/// Requests, latency, throughput and space of the last hour and day.
#[utoipa::path(get, path = "/history", tag = "status",
    responses((status = 200, body = History), (status = 503, body = StatusError)))]
async fn history(State(app): Shared) -> Response {
    report(app.source.report(Topic::History)).await
}

/// A page of a directory, or a file with its blocks.
#[utoipa::path(get, path = "/files", tag = "namespace",
    params(("path" = String, Query, description = "As for /lookup", example = "/"),
        ("after" = Option<String>, Query, description = "`next` of the page before")),
    responses((status = 200, body = Files), (status = 400, body = StatusError),
        (status = 403, body = StatusError, description = "The cluster does not know this host name"),
        (status = 404, body = StatusError), (status = 503, body = StatusError)))]
async fn files(State(app): Shared, request: Request) -> Response {
    report_names(&app, request, |query| {
        Ok(app.source.report(Topic::Files { path: path_of(query)?, after: after_of(query)? }))
    })
    .await
}

/// Who uses the space below a directory, and which files there lack replicas. Takes up to three seconds.
#[utoipa::path(get, path = "/usage", tag = "namespace",
    params(("path" = String, Query, description = "As for /lookup", example = "/")),
    responses((status = 200, body = Usage), (status = 400, body = StatusError),
        (status = 403, body = StatusError, description = "The cluster does not know this host name"),
        (status = 404, body = StatusError), (status = 503, body = StatusError)))]
async fn usage(State(app): Shared, request: Request) -> Response {
    report_names(&app, request, |query| Ok(app.source.report(Topic::Usage { path: path_of(query)? }))).await
}

/// The fullest quotas, the totals of the trash, and the newest snapshots.
#[utoipa::path(get, path = "/holdings", tag = "namespace",
    responses((status = 200, body = Holdings), (status = 503, body = StatusError)))]
async fn holdings(State(app): Shared, request: Request) -> Response {
    report_names(&app, request, |_| Ok(app.source.page(PageTopic::Holdings))).await
}

/// The files and trees in the trash that were removed below a directory.
#[utoipa::path(get, path = "/trash", tag = "namespace",
    params(("path" = String, Query, description = "As for /lookup", example = "/")),
    responses((status = 200, body = TrashStatus), (status = 400, body = StatusError),
        (status = 404, body = StatusError), (status = 503, body = StatusError)))]
async fn trash(State(app): Shared, request: Request) -> Response {
    report_names(&app, request, |query| Ok(app.source.page(PageTopic::Trash { path: path_of(query)? }))).await
}

/// A page of a directory in a snapshot.
#[utoipa::path(get, path = "/snapshot", tag = "namespace",
    params(("number" = u64, Query, description = "The snapshot, from /holdings"),
        ("path" = String, Query, description = "The path within the snapshot", example = "/"),
        ("after" = Option<String>, Query, description = "`next` of the page before")),
    responses((status = 200, body = PastFiles), (status = 400, body = StatusError),
        (status = 404, body = StatusError), (status = 503, body = StatusError)))]
async fn snapshot(State(app): Shared, request: Request) -> Response {
    report_names(&app, request, |query| {
        let number = query.split('&').find_map(|pair| pair.strip_prefix("number=")?.parse().ok());
        let number = number.ok_or("the query has no number= of a snapshot")?;
        Ok(app.source.page(PageTopic::Snapshot { number, path: path_of(query)?, after: after_of(query)? }))
    })
    .await
}

/// The sessions of all clients, also lapsed and evicted ones.
#[utoipa::path(get, path = "/clients", tag = "namespace",
    responses((status = 200, body = Clients), (status = 503, body = StatusError)))]
async fn clients(State(app): Shared, request: Request) -> Response {
    report_names(&app, request, |_| Ok(app.source.page(PageTopic::Clients))).await
}

/// The locks of a file, or of all files below a directory, with their holders and waiters.
#[utoipa::path(get, path = "/locks", tag = "namespace",
    params(("path" = Option<String>, Query, description = "As for /lookup; the root if absent", example = "/")),
    responses((status = 200, body = Locks), (status = 400, body = StatusError),
        (status = 404, body = StatusError), (status = 503, body = StatusError)))]
async fn locks(State(app): Shared, request: Request) -> Response {
    report_names(&app, request, |query| {
        let path = if query.is_empty() { b"/".into() } else { path_of(query)? };
        Ok(app.source.page(PageTopic::Locks { path }))
    })
    .await
}

/// The busiest users, programs and access keys. With keys, this needs the token of an admin's key.
#[utoipa::path(get, path = "/consumers", tag = "namespace",
    responses((status = 200, body = Consumers), (status = 503, body = StatusError)))]
async fn consumers(State(app): Shared, request: Request) -> Response {
    report_names(&app, request, |_| Ok(app.source.page(PageTopic::Consumers))).await
}

/// A report that lists names of files, clients or users. `ask` parses the query.
async fn report_names<'a>(
    app: &App,
    request: Request,
    ask: impl FnOnce(&str) -> Result<Report<'a>, &'static str>,
) -> Response {
    if !app.lists_files {
        let hint =
            "set `http_files = true` in its configuration, if all who reach this port may see all names";
        let what = "this server does not list files, clients or users";
        return refuse(StatusCode::FORBIDDEN, code::FOREIGN, what, hint);
    }
    let (request, _) = request.into_parts();
    let host = request.headers.get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    if !app.origins.has_host(&*app.source, host).await {
        let what =
            format!("names are not listed under the address {host:?}, which the cluster does not know");
        let hint = "use the IP address of the server, or set `http_advertise` to this address";
        return refuse(StatusCode::FORBIDDEN, code::FOREIGN, what, hint);
    }
    match ask(request.uri.query().unwrap_or_default()) {
        Ok(asked) => report(asked).await,
        Err(what) => bad_query(request.uri.path(), what),
    }
}

async fn report(asked: Report<'_>) -> Response {
    match asked.await {
        Ok(json) => text(StatusCode::OK, "application/json", json + "\n"),
        Err(e) => error(&e),
    }
}

fn bad_query(route: &str, what: &str) -> Response {
    let hint = format!("use {route}?path=/a/b, and percent-encode bytes that are not text, such as %FF");
    refuse(StatusCode::BAD_REQUEST, code::BAD_QUERY, what, hint)
}

/// Metrics for Prometheus.
#[utoipa::path(get, path = "/metrics", tag = "status",
    responses((status = 200, body = String, content_type = "text/plain")))]
async fn prometheus(State(app): Shared) -> Response {
    let server = app.source.server().await;
    // Only a metadata server adds the figures of the cluster. A data server would have to ask a metadata
    // server and wait for the answer, and would merely repeat that server's figures.
    let cluster = if server.meta.is_some() { app.source.cluster().await.ok() } else { None };
    let mut body = metrics::render(&app.answered.lock(), &server, cluster.as_ref());
    body += &metrics::render_counters(&app.source.counters());
    body += &metrics::render_written(&app.source.written());
    // During a restore these figures are missing, and the others are shown.
    if cluster.is_some()
        && let Ok(json) = app.source.page(PageTopic::Holdings).await
        && let Ok(holdings) = serde_json::from_str(&json)
    {
        body += &metrics::render_holdings(&holdings);
    }
    text(StatusCode::OK, "text/plain; version=0.0.4; charset=utf-8", body)
}

/// This document as JSON.
#[utoipa::path(get, path = "/openapi.json", tag = "pages", responses((status = 200, description = "OpenAPI 3.1")))]
async fn openapi_json() -> Response {
    json(StatusCode::OK, &openapi())
}

/// The OpenAPI document as a web page.
#[utoipa::path(get, path = "/docs", tag = "pages", responses((status = 200, content_type = "text/html")))]
async fn docs_page() -> Response {
    html(docs::render(&openapi()))
}

/// Live status page of the cluster.
#[utoipa::path(get, path = "/", tag = "pages", responses((status = 200, content_type = "text/html")))]
async fn status_page(State(app): Shared) -> Response {
    html(page::render(&app.source.server().await))
}

fn html(markup: maud::Html) -> Response {
    let mut response = text(StatusCode::OK, "text/html; charset=utf-8", markup.into_string());
    // The page loads no scripts, styles or images from elsewhere. But it must be allowed to connect to any
    // address, because it learns the addresses of the other servers only after it has been loaded.
    let policy = "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; connect-src 'self' http: https:; \
                  img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";
    response.headers_mut().insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(policy));
    response
}

/// The bytes of `path=` in a query: percent-decoded, absolute, without NUL.
fn path_of(query: &str) -> Result<Vec<u8>, &'static str> {
    let raw = query.split('&').find_map(|pair| pair.strip_prefix("path=")).ok_or("the query has no path=")?;
    let mut path = Vec::with_capacity(raw.len());
    let mut bytes = raw.bytes();
    while let Some(byte) = bytes.next() {
        if byte != b'%' {
            path.push(byte);
            continue;
        }
        let digit =
            |b: Option<u8>| b.and_then(|b| char::from(b).to_digit(16)).and_then(|d| u8::try_from(d).ok());
        let (Some(high), Some(low)) = (digit(bytes.next()), digit(bytes.next())) else {
            return Err("a % in the path is not followed by two hexadecimal digits");
        };
        path.push(high << 4 | low);
    }
    if path.len() > PATH_LEN_MAX {
        return Err("the path has more than 4096 bytes");
    }
    if path.first() != Some(&b'/') {
        return Err("the path is not absolute");
    }
    if path.contains(&0) {
        return Err("the path contains a NUL byte");
    }
    Ok(path)
}

/// The value of `after=` in a query; without one, the start of the directory.
fn after_of(query: &str) -> Result<Cookie, &'static str> {
    let given = query.split('&').find_map(|pair| pair.strip_prefix("after=")).unwrap_or("0");
    given.parse().map(Cookie).map_err(|_| "after= is not the `next` of a page")
}

#[derive(OpenApi)]
#[openapi(
    info(
        title = "POHMELFS",
        description = "Status of a POHMELFS server and of its cluster. Everything is read-only. \
                       Errors are JSON: code, error, hint."
    ),
    paths(healthz, readyz, status, cluster, activity, history, lookup, files, usage, holdings, trash, snapshot, clients, locks, consumers, prometheus, openapi_json, docs_page, status_page),
    tags(
        (name = "health", description = "For load balancers and orchestrators"),
        (name = "status", description = "For people and dashboards"),
        (name = "namespace", description = "Files, and where their data is stored. With keys, these need \
            TLS and `Authorization: Bearer TOKEN`, from `pohmelfs keys login`"),
        (name = "pages", description = "For browsers")
    )
)]
struct Document;

/// The OpenAPI document of all endpoints.
#[must_use]
pub fn openapi() -> utoipa::openapi::OpenApi {
    Document::openapi()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_bytes() {
        assert_eq!(path_of("path=/a/b").unwrap(), b"/a/b");
        assert_eq!(path_of("x=1&path=/%ff%20+").unwrap(), b"/\xff +");
        assert!(path_of("").is_err());
        assert!(path_of("path=a").is_err());
        assert!(path_of("path=/%f").is_err());
        assert!(path_of("path=/%+f").is_err());
        assert!(path_of("path=/a%00").is_err());
        assert!(path_of(&format!("path=/{}", "a".repeat(PATH_LEN_MAX))).is_err());
    }

    #[test]
    fn unknown_paths_share_one_metric_label() {
        assert_eq!(known_path("/status"), "/status");
        assert_eq!(known_path("/../../etc"), "other");
    }
}
