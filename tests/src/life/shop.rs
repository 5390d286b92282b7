//! The project `tests/projects/ledger`, deployed as the stack `shop` and under load.

use std::collections::BTreeSet;
use std::ops::Range;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::client::{Attempt, Client, HealthCheck, Request};
use super::site::{INSTALL, LAPTOP, Site, logins, until};
use crate::markdown::repository;
use crate::postgres;
use crate::protection::host_of;
use crate::sh::ensure_contains;

const INGRESS_PORT: u16 = 80;
/// The published port of the stateless service.
pub const WEB_PORT: u16 = 8080;
const DATABASE_PORT: u16 = 5432;

/// What the clients saw during an operation.
#[derive(Debug)]
pub struct Impact {
    /// The requests to the stateless service, through the ingress and its published port.
    pub requests: Vec<Attempt>,
    pub writes: Vec<Attempt>,
    pub lost_rows: Vec<usize>,
}

pub struct Shop<'lab> {
    pub site: Site<'lab>,
    pub ledger: Client,
    ingress: Client,
    web: Client,
    /// The hosts in the load balancer's configuration.
    hosts: Vec<usize>,
    /// The rows that a destroyed host may not have replicated.
    unreplicated: Range<usize>,
}

impl<'lab> Shop<'lab> {
    /// Copies the project to `~/shop`, deploys it and starts the clients.
    pub fn deploy(site: Site<'lab>, hosts: &[usize]) -> Result<Self> {
        site.run(&format!("cp -r '{}/tests/projects/ledger' shop", repository().display()))?;
        site.show("shoal ingress enable --acme-directory ''")?;
        site.show("shoal stack deploy --compose-file shop/compose.yaml shop")?;

        let laptop = site.lab.host(LAPTOP);
        Ok(Self {
            site,
            ledger: Client::start(laptop, hosts, DATABASE_PORT, Request::Insert, HealthCheck::Ingress)?,
            ingress: Client::start(laptop, hosts, INGRESS_PORT, Request::Get, HealthCheck::Ingress)?,
            web: Client::start(laptop, hosts, WEB_PORT, Request::Get, HealthCheck::Ingress)?,
            hosts: hosts.to_vec(),
            unreplicated: 0..0,
        })
    }

    pub fn hosts(&self) -> &[usize] {
        &self.hosts
    }

    /// Adds a DNS record for a host.
    pub fn add_record(&mut self, host: usize) {
        self.hosts.push(host);
        self.publish_records();
    }

    /// Removes the DNS record of a host.
    pub fn remove_record(&mut self, host: usize) {
        self.hosts.retain(|&other| other != host);
        self.publish_records();
    }

    fn publish_records(&self) {
        for client in [&self.ledger, &self.ingress, &self.web] {
            client.set_hosts(&self.hosts);
        }
    }

    /// Runs a script on the laptop, between two moments at which all clients succeed.
    pub fn impact_of(&self, script: &str) -> Result<Impact> {
        let first_write = self.ledger.await_success()?;
        let first_ingress = self.ingress.await_success()?;
        let first_web = self.web.await_success()?;

        self.site.show(script)?;
        self.await_clients()?;

        Ok(Impact {
            requests: [self.ingress.since(first_ingress), self.web.since(first_web)].concat(),
            writes: self.ledger.since(first_write),
            lost_rows: self.lost_rows()?,
        })
    }

    fn await_clients(&self) -> Result<()> {
        for client in [&self.ledger, &self.ingress, &self.web] {
            client.await_success()?;
        }
        Ok(())
    }

    /// Returns the rows whose commit the database has confirmed.
    pub fn acknowledged_rows(&self) -> BTreeSet<usize> {
        self.ledger.since(0).iter().filter(|write| write.error.is_none()).map(|write| write.id).collect()
    }

    /// Returns the rows in the database that publishes this port.
    pub fn stored_rows(&self, port: u16) -> Result<BTreeSet<usize>> {
        let lab = self.site.lab;
        let server = lab.host(self.hosts[0]).address_with(port).parse()?;

        let rows = until("the rows", || postgres::rows(lab.host(LAPTOP).inside(), server))?;
        rows.into_iter().map(|id| usize::try_from(id).context("invalid row ID")).collect()
    }

    /// Returns the acknowledged rows that are missing, except the last ones of a destroyed host.
    pub fn lost_rows(&self) -> Result<Vec<usize>> {
        let acknowledged = self.acknowledged_rows();
        let stored = self.stored_rows(DATABASE_PORT)?;
        Ok(acknowledged.difference(&stored).copied().filter(|id| !self.unreplicated.contains(id)).collect())
    }

    fn volume(&self) -> Result<Value> {
        self.site.get(self.hosts[0], "/shoal/v1/volumes/shop_data")
    }

    pub fn database_host(&self) -> Result<usize> {
        host_of(&self.volume()?["Pins"][0])
    }

    /// Waits until a second host has all rows that have been written so far.
    pub fn await_replica(&self) -> Result<()> {
        let mut points = BTreeSet::new();
        until("a current replica", || {
            let volume = self.volume()?;
            let replica =
                volume["Replicas"].as_array().into_iter().flatten().find(|it| it["IsLocal"] == false);
            points.extend(replica.and_then(|it| it["Status"]["SucceededAt"].as_str()).map(str::to_owned));

            // The first point is old, and the round of the second may have begun before this call.
            ensure!(points.len() >= 3, "{volume}");
            Ok(())
        })
    }

    /// Destroys the host of the database while the client writes, and returns its number.
    pub fn destroy_database_host(&mut self) -> Result<usize> {
        let host = self.database_host()?;
        let replicated = self.ledger.next_id();
        self.await_replica()?;

        self.site.destroy(host)?;
        self.unreplicated = replicated..self.ledger.next_id() + 1;
        self.remove_record(host);
        Ok(host)
    }

    /// Replaces a destroyed host once the cluster has noticed its loss, and waits for the clients.
    pub fn replace(&mut self, dead: usize, new: usize) -> Result<()> {
        until("the node to be down", || ensure_contains(&self.site.run("shoal node ls")?, " down "))?;
        self.site.show(&format!("shoal node replace {INSTALL} h{dead} {}", logins(&[new])))?;

        self.add_record(new);
        self.await_clients()
    }
}
