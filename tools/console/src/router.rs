//! Decides whether a request is served, and dispatches it.
//!
//! A page needs `console.auth.token` or a client certificate if the token is set. It then needs a session if the
//! console has logins, and otherwise a trusted peer.

use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use hyper::header::{ALLOW, HeaderValue, SET_COOKIE};
use hyper::{Method, Request, Response, StatusCode};
use minijinja::context;
use sakia_io::sync::semaphore::Semaphore;
use sakia_io::{LogRateLimiter, TaskPriority, now, spawn, timeout};
use sakia_network::http::server::{HttpHandler, HttpPeer, ResponseFuture};

use crate::auth::{Authenticator, LoginError, LoginForm, origin};
use crate::pages::{ROUTES, Route};
use crate::templates::{self, Frame};
use crate::user::User;
use crate::{Level, Page, PageContext, PageError, Services, assets, response};

/// The maximum size of a query string, and its maximum number of parameters. Pages repeat the parameters in their links
/// and forms, so both count against their weight. The console's own links are shorter.
const QUERY_BYTES_MAX: usize = 2 << 10;
const QUERY_PARAMS_MAX: usize = 32;

/// The maximum number of pages that gather data at a time. A further one waits for up to `QUEUE_TIMEOUT`. It then says
/// that the console is busy, and reloads itself.
const CONCURRENT_PAGES_MAX: usize = 8;
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);

const LOGIN: &str = "/login";
const LOGOUT: &str = "/logout";

pub(crate) struct Router {
    services: Rc<Services>,
    authenticator: Rc<Authenticator>,
    page_slots: Rc<Semaphore>,
    render_failures: LogRateLimiter,
}

impl HttpHandler for Router {
    /// A panic fails only this request. Pages pass untrusted text to several libraries, and change no shared state.
    fn respond<'a>(&'a self, request: &'a Request<Bytes>, peer: &'a HttpPeer<'a>) -> ResponseFuture<'a> {
        Box::pin(async move {
            let mut responding = pin!(self.route(request, peer));
            poll_fn(|context| {
                catch_unwind(AssertUnwindSafe(|| responding.as_mut().poll(context))).unwrap_or_else(|_| {
                    if let Some(count) = self.render_failures.record(1, now().as_duration()) {
                        let page = find_route(request.uri().path()).map(|route| route.path);
                        tracing::error!(page, count, "a request panicked; please report this bug");
                    }
                    Poll::Ready(response::text(StatusCode::INTERNAL_SERVER_ERROR, "internal error; see the log"))
                })
            })
            .await
        })
    }
}

impl Router {
    pub(crate) fn new(services: Rc<Services>) -> Self {
        let authenticator = Rc::new(Authenticator::new(services.clone()));
        spawn(TaskPriority::Background, authenticator.clone().run_reauthentication_loop()).detach();
        let page_slots = Semaphore::new(CONCURRENT_PAGES_MAX);
        Self { services, authenticator, page_slots, render_failures: LogRateLimiter::default() }
    }

    async fn route(&self, request: &Request<Bytes>, peer: &HttpPeer<'_>) -> Response<Bytes> {
        let path = request.uri().path();
        let query = request.uri().query().unwrap_or_default();
        let is_post = request.method() == Method::POST;
        let allowed_methods = match path {
            LOGIN => "GET, HEAD, POST",
            LOGOUT => "POST",
            _ => "GET, HEAD",
        };
        if !allowed_methods.split(", ").any(|method| method == request.method().as_str()) {
            let mut response = response::text(StatusCode::METHOD_NOT_ALLOWED, "method not allowed");
            response.headers_mut().insert(ALLOW, HeaderValue::from_static(allowed_methods));
            return response;
        }
        if query.len() > QUERY_BYTES_MAX || query.split('&').count() > QUERY_PARAMS_MAX {
            let text = format!("the query exceeds {QUERY_BYTES_MAX} bytes or {QUERY_PARAMS_MAX} parameters");
            return response::text(StatusCode::URI_TOO_LONG, &text);
        }
        if is_post && !origin::is_same_origin(request.headers()) {
            return response::text(StatusCode::FORBIDDEN, "the form was submitted from another site");
        }
        if let Some(asset) = assets::serve(path, query) {
            return asset;
        }
        if path == "/health" {
            return response::text(StatusCode::OK, "ok");
        }
        if !peer.has_credential()
            && let Some(challenge) = peer.reject_without_token()
        {
            return challenge;
        }
        if !self.services.config.has_logins() {
            return match peer.reject_untrusted() {
                Some(rejection) => rejection,
                None => self.serve_page(request, peer, self.services.own_user.clone()).await,
            };
        }
        match (path, self.authenticator.session_user(request.headers())) {
            (LOGIN, _) => self.log_in(request, peer).await,
            (LOGOUT, _) => with_cookie(LOGIN, self.authenticator.log_out(request.headers())),
            (_, None) => redirect_to_login(request),
            (_, Some(user)) => {
                let response = self.serve_page(request, peer, user.clone()).await;
                if user.is_rejected() { redirect_to_login(request) } else { response }
            }
        }
    }

    async fn serve_page(&self, request: &Request<Bytes>, peer: &HttpPeer<'_>, user: Rc<User>) -> Response<Bytes> {
        // A browser that finds no free slot gets one response on each connection.
        peer.keep_open();
        let route = find_route(request.uri().path());
        let mut context = PageContext::new(self.services.clone(), user, request.uri().query().unwrap_or_default());
        let page = self.gather(route, &mut context).await.unwrap_or_else(PageError::into_page);
        let frame = Frame {
            // An unknown path is the user's text, and must not become the target of a link.
            path: route.map_or("/", |route| route.path),
            params: context.params(),
            sections: ROUTES.iter().filter_map(|route| Some((route.path, route.name?))).collect(),
            section: route.map_or("", |route| route.section),
            cluster_id: &context.metadata().cluster_id,
            user: context.user().name.as_deref(),
            notices: context.notices(),
            version: env!("CARGO_PKG_VERSION"),
            ..Frame::default()
        };
        self.render(&page, frame)
    }

    async fn gather(&self, route: Option<&Route>, context: &mut PageContext) -> Result<Page, PageError> {
        let route = route.ok_or_else(|| PageError::NotFound("There is no page at this address.".into()))?;
        let Ok(_slot) = timeout(QUEUE_TIMEOUT, self.page_slots.acquire_one()).await else {
            return Err(PageError::Unavailable("The console is busy with other pages. Try again shortly.".to_owned()));
        };
        if let Err(error) = context.load_metadata().await {
            // The other pages would show their lack of data as an empty list.
            let shows_metadata = ["/", "/brokers", "/broker", "/topics", "/topic"].contains(&route.path);
            if !(shows_metadata && context.use_latest_metadata()) {
                return Err(error.into());
            }
            context.mark_all_unresponsive();
            context.notice(Level::Error, format!("{error} This page shows the last known brokers and topics."));
        }
        if context.metadata().lacks_controller {
            context
                .notice(Level::Error, "No controller is active, so leaders and in-sync replicas may be out of date.");
        }
        if context.metadata().lacks_reassignments {
            context.notice(Level::Warning, "No controller has listed the reassignments in progress.");
        }
        (route.render)(context).await
    }

    /// Shows the login form, or checks it.
    async fn log_in(&self, request: &Request<Bytes>, peer: &HttpPeer<'_>) -> Response<Bytes> {
        let is_post = request.method() == Method::POST;
        let query = request.uri().query().unwrap_or_default();
        let form = LoginForm::parse(if is_post { request.body() } else { query.as_bytes() });
        let mut error = None;
        if is_post {
            match self.authenticator.log_in(&form, peer.address()).await {
                Ok(cookie) => return with_cookie(&form.next, cookie),
                Err(failure) => error = Some(failure),
            }
        }
        let view = context! {
            next => form.next,
            username => form.username,
            error => error.as_ref().map(LoginError::to_string),
            is_https => self.services.config.http.tls.is_some(),
            accepts_tokens => self.authenticator.accepts_tokens(!is_post).await,
        };
        let mut page = Page::new("login.html", "Log in", view).without_refresh();
        page.status = error.as_ref().map_or(StatusCode::OK, LoginError::status);
        self.render(&page, Frame { path: "/", ..Frame::default() })
    }

    fn render(&self, page: &Page, frame: Frame<'_>) -> Response<Bytes> {
        let frame = Frame { title: &page.title, refreshes: page.refreshes, asset_version: &assets::VERSION, ..frame };
        match templates::render(page.template, &frame, page.view.clone()) {
            Ok(html) => response::new(page.status, "text/html; charset=utf-8", html),
            Err(error) => {
                if let Some(count) = self.render_failures.record(1, now().as_duration()) {
                    tracing::error!(template = page.template, count, "failed to render a console page: {error:#}");
                }
                response::text(StatusCode::INTERNAL_SERVER_ERROR, &format!("failed to render the page: {error}"))
            }
        }
    }
}

fn find_route(path: &str) -> Option<&'static Route> {
    ROUTES.iter().find(|route| route.path == path)
}

fn redirect_to_login(request: &Request<Bytes>) -> Response<Bytes> {
    let next = request.uri().path_and_query().map_or("/", |target| target.as_str());
    let query = form_urlencoded::Serializer::new(String::new()).append_pair("next", next).finish();
    if next == "/" || query.len() > QUERY_BYTES_MAX {
        response::redirect(LOGIN)
    } else {
        response::redirect(&format!("{LOGIN}?{query}"))
    }
}

fn with_cookie(location: &str, cookie: HeaderValue) -> Response<Bytes> {
    let mut response = response::redirect(location);
    response.headers_mut().insert(SET_COOKIE, cookie);
    response
}
