//! The console: a read-only page on the status address of every placement member.
//!
//! The console is a placement client like the admin commands, and shows the documents that
//! they print with `-o json`. So it works on any member and always agrees with `quorate status`.
//!
//! The files in `assets/` are served as they are, with no build step and no external resources.

mod api;
mod backups;
mod locks;
mod sampler;
mod slow_requests;
mod source;

use axum::Router;
use axum::http::{HeaderValue, header};
use axum::middleware::map_response;
use axum::response::{Redirect, Response};
use axum::routing::get;
use quorate_client::Dialer;
use quorate_placement::core::replicated::command::PlacementMember;

use self::source::ConsoleSource;

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The static files, as (path under `/console/`, media type, content).
const ASSETS: [(&str, &str, &str); 17] = [
    ("", "text/html; charset=utf-8", include_str!("assets/index.html")),
    ("console.css", "text/css; charset=utf-8", include_str!("assets/console.css")),
    ("icon.svg", "image/svg+xml", include_str!("assets/icon.svg")),
    ("main.js", SCRIPT, include_str!("assets/main.js")),
    ("dom.js", SCRIPT, include_str!("assets/dom.js")),
    ("widgets.js", SCRIPT, include_str!("assets/widgets.js")),
    ("overview.js", SCRIPT, include_str!("assets/overview.js")),
    ("chart.js", SCRIPT, include_str!("assets/chart.js")),
    ("metrics.js", SCRIPT, include_str!("assets/metrics.js")),
    ("processes.js", SCRIPT, include_str!("assets/processes.js")),
    ("store-pages.js", SCRIPT, include_str!("assets/store-pages.js")),
    ("locks.js", SCRIPT, include_str!("assets/locks.js")),
    ("nodes.js", SCRIPT, include_str!("assets/nodes.js")),
    ("slow.js", SCRIPT, include_str!("assets/slow.js")),
    ("heat.js", SCRIPT, include_str!("assets/heat.js")),
    ("regions.js", SCRIPT, include_str!("assets/regions.js")),
    ("activity.js", SCRIPT, include_str!("assets/activity.js")),
];

/// Content Security Policy: no inline code, no external resources, no text parsed as markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

/// Returns the console's routes for `member`. A background task samples the cluster until the
/// router is dropped.
pub(crate) fn console(member: &PlacementMember, dialer: Dialer) -> Router {
    // Relative, so that a reverse proxy can serve the console under a path prefix.
    let to_page = get(async || Redirect::temporary("console/"));
    let mut router = Router::new()
        .route("/", to_page.clone())
        .route("/console", to_page)
        .nest("/console/api", api::routes(ConsoleSource::start(member, dialer)));
    for (name, media_type, content) in ASSETS {
        let asset = move || async move { ([(header::CONTENT_TYPE, media_type)], content) };
        router = router.route(&format!("/console/{name}"), get(asset));
    }
    router.route_layer(map_response(with_headers))
}

async fn with_headers(mut response: Response) -> Response {
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        // Keeps keys out of the browser's disk cache, and lets a reload pick up an upgrade.
        (header::CACHE_CONTROL, "no-store"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}
