//! `/console`: serves the web console's static files, which are compiled into the binary. The console has no
//! build step, and calls only the admin listener.

use axum::Router;
use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use std::sync::LazyLock;

/// A static file of the console, and the URL path at which it is served.
struct File {
    path: &'static str,
    content_type: &'static str,
    bytes: &'static [u8],
}

macro_rules! files {
    ($($path:literal, $kind:literal, $file:literal;)*) => {
        &[$(File { path: $path, content_type: $kind, bytes: include_bytes!(concat!("../console/", $file)) }),*]
    };
}

const FILES: &[File] = files! {
    "/console", "text/html; charset=utf-8", "index.html";
    "/console/console.css", "text/css; charset=utf-8", "console.css";
    "/console/icon.svg", "image/svg+xml", "icon.svg";
    "/console/main.js", "text/javascript; charset=utf-8", "main.js";
    "/console/dom.js", "text/javascript; charset=utf-8", "dom.js";
    "/console/format.js", "text/javascript; charset=utf-8", "format.js";
    "/console/money.js", "text/javascript; charset=utf-8", "money.js";
    "/console/model.js", "text/javascript; charset=utf-8", "model.js";
    "/console/parts.js", "text/javascript; charset=utf-8", "parts.js";
    "/console/chart.js", "text/javascript; charset=utf-8", "chart.js";
    "/console/overview.js", "text/javascript; charset=utf-8", "overview.js";
    "/console/policy.js", "text/javascript; charset=utf-8", "policy.js";
    "/console/bucket.js", "text/javascript; charset=utf-8", "bucket.js";
    "/console/tenants.js", "text/javascript; charset=utf-8", "tenants.js";
    "/console/events.js", "text/javascript; charset=utf-8", "events.js";
    "/console/change.js", "text/javascript; charset=utf-8", "change.js";
    "/console/history.js", "text/javascript; charset=utf-8", "history.js";
    "/console/office.js", "text/javascript; charset=utf-8", "office.js";
    "/console/customers.js", "text/javascript; charset=utf-8", "customers.js";
    "/console/activity.js", "text/javascript; charset=utf-8", "activity.js";
    "/console/bars.js", "text/javascript; charset=utf-8", "bars.js";
    "/console/matches.js", "text/javascript; charset=utf-8", "matches.js";
    "/console/timeline.js", "text/javascript; charset=utf-8", "timeline.js";
    "/console/terms.js", "text/javascript; charset=utf-8", "terms.js";
    "/console/usage.js", "text/javascript; charset=utf-8", "usage.js";
    "/console/pauses.js", "text/javascript; charset=utf-8", "pauses.js";
    "/console/denials.js", "text/javascript; charset=utf-8", "denials.js";
    "/console/differences.js", "text/javascript; charset=utf-8", "differences.js";
    "/console/notice.js", "text/javascript; charset=utf-8", "notice.js";
    "/console/reset.js", "text/javascript; charset=utf-8", "reset.js";
    "/console/access.js", "text/javascript; charset=utf-8", "access.js";
    "/console/dialog.js", "text/javascript; charset=utf-8", "dialog.js";
    "/console/statement.js", "text/javascript; charset=utf-8", "statement.js";
    "/console/stream.js", "text/javascript; charset=utf-8", "stream.js";
};

/// Allows only same-origin resources, and forbids turning strings into markup or script.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

/// A content hash for each entry of [`FILES`], so that browsers can revalidate their cache.
static ETAGS: LazyLock<Vec<String>> = LazyLock::new(|| {
    let hash = |file: &File| blake3::hash(file.bytes).to_hex();
    FILES.iter().map(|file| format!("\"{}\"", hash(file).split_at(32).0)).collect()
});

pub(super) fn router<S: Clone + Send + Sync + 'static>() -> Router<S> {
    let routes = Router::new()
        .route("/", get(|| async { Redirect::temporary("console") }))
        .route("/console/", get(|| async { Redirect::permanent("../console") }));
    FILES.iter().enumerate().fold(routes, |routes, (index, file)| {
        routes.route(file.path, get(move |headers: HeaderMap| async move { answer(index, file, &headers) }))
    })
}

/// Serves the `file` that is at `index` in [`FILES`], or 304 if the browser's cached copy is current.
fn answer(index: usize, file: &'static File, headers: &HeaderMap) -> Response {
    let tag = ETAGS.get(index).map_or("", String::as_str);
    let known = headers.get_all(header::IF_NONE_MATCH).iter();
    let known = known.filter_map(|value| value.to_str().ok());
    // `If-None-Match` is a list of ETags, which are compared weakly (RFC 9110, section 13.1.2).
    let mut known = known.flat_map(|list| list.split(',')).map(|t| t.trim().trim_start_matches("W/"));
    let mut response = if known.any(|known| known == tag || known == "*") {
        StatusCode::NOT_MODIFIED.into_response()
    } else {
        ([(header::CONTENT_TYPE, file.content_type)], Body::from(file.bytes)).into_response()
    };
    let fields = response.headers_mut();
    fields.extend(HeaderValue::from_str(tag).map(|tag| (header::ETAG, tag)));
    for (name, value) in [
        (header::CACHE_CONTROL, "no-cache"),
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
    ] {
        fields.insert(name, HeaderValue::from_static(value));
    }
    response
}
