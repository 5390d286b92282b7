//! Tests the request path in one process, from a client's bytes to a stub task and back. See
//! [`fixture`].

mod authentication;
mod caller;
mod dashboard;
mod exchange;
mod external;
mod fixture;
mod forwarding;
mod framing;
mod limits;
mod login;
mod middlewares;
mod non_interference;
mod outcomes;
mod outliers;
mod pages;
mod passthrough;
mod paths;
mod request_limits;
mod routing;
mod streaming;
mod tasks;
mod tls;
