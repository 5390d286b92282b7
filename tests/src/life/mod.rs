//! A small production cluster that is managed over SSH while clients use it. Scenarios, the
//! random operator and `bench hosts` share it.

mod client;
mod shop;
mod site;

pub use self::client::{Attempt, Client, HealthCheck, Request, errors, interruptions};
pub use self::shop::{Impact, Shop, WEB_PORT};
pub use self::site::{INSTALL, LAPTOP, SERVERS, Site, logins, until};
