//! Harness for end-to-end tests and benchmarks, which run real processes and use only their public
//! interfaces.
//!
//! A [`lab::Lab`] is a set of hosts on one Linux machine, each with its own namespaces and its own
//! Docker engine. A [`cluster::Cluster`] runs Shoal or, for comparison, Docker Swarm
//! ([`cluster::Peer`]) on a lab and controls it through the CLI and API. An [`observer::Observer`]
//! polls all engines and reports services that run more containers than desired.
//!
//! # Example
//!
//! This needs root and Docker Engine.
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use shoal_tests::cluster::{Cluster, Peer};
//! use shoal_tests::lab::Lab;
//!
//! // Run three replicas on one manager and two workers.
//! let mut lab = Lab::up(3)?;
//! let cluster = Cluster::form(&mut lab, Peer::Shoal, 1, 2)?;
//! cluster.create(1, "web", 3, &[])?;
//! cluster.await_running("web", 3, &[], Duration::from_secs(60))?;
//!
//! // Disconnect host 3 and wait until host 1 reports it as down.
//! cluster.lab.cut(3)?;
//! cluster.await_state(1, 3, "down", Duration::from_secs(60))?;
//! # anyhow::Ok(())
//! ```

pub mod browser;
pub mod clients;
pub mod cluster;
pub mod consul;
pub mod durability;
pub mod engine;
pub mod http;
pub mod ingress;
pub mod instances;
pub mod internet;
pub mod lab;
pub mod laptop;
pub mod life;
pub mod load_generator;
pub mod markdown;
pub mod measure;
pub mod migration;
pub mod observer;
pub mod operator;
pub mod pattern;
pub mod postgres;
pub mod prometheus;
pub mod protection;
pub mod receiver;
pub mod requirements;
pub mod routing;
pub mod runner;
pub mod scale;
pub mod seeds;
pub mod sh;
pub mod ssh;
pub mod starts;
pub mod stats;
pub mod traffic;
pub mod ui_proxy;
pub mod wait;
pub mod web;
