//! Puts a network's rules, routes and neighbours into the kernel, and looks whether they are still there.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use shoal_core::model::BRIDGE_PREFIX;

use super::generation;
use super::nft_rules::{RULES, Rules, TABLE};
use super::refused_packet_counts::Refused;
use crate::rtnetlink::{FAMILIES, Route, Rtnetlink};
use crate::tools::run;

/// What is in the kernel, as far as it was put there from here.
#[derive(Debug, Default)]
pub(super) struct Kernel {
    refused: Arc<Refused>,
    /// None if they are not known.
    rules: Option<Rules>,
    /// What the rules of this host were at when ours were written or last found untouched: it grows with every change of any of them.
    generation: Option<u32>,
    /// How `nft` shows our table as it was written, once it was asked: it changes if somebody else changes it.
    shown: Option<String>,
    routes: BTreeSet<Route>,
    neighbours: BTreeSet<(String, IpAddr)>,
    /// Whether it is known to have nothing of ours. An earlier life of this program may have left something.
    is_clean: bool,
}

impl Kernel {
    /// Nothing was put there yet; told is what its rules refuse.
    pub(super) fn new(refused: Arc<Refused>) -> Self {
        Self { refused, ..Self::default() }
    }

    /// Make the kernel's rules and routes these. With `look`, do not trust that what was put there is still there.
    pub(super) fn put(&mut self, rules: Rules, routes: &BTreeSet<Route>, look: bool) -> Result<(), String> {
        self.is_clean = false;
        if look && self.rules.is_some() && !self.are_untouched() {
            self.rules = None;
        }
        if self.rules.as_ref() != Some(&rules) {
            let change = self.rules.take().and_then(|known| rules.change(&known));
            // What somebody else took away cannot be changed: then all of it is written anew.
            if change.is_none_or(|change| run("nft", &["-f", "-"], &change).is_err()) {
                self.refused.across(|| run("nft", &["-f", "-"], &rules.whole()))?;
            }
            self.rules = Some(rules);
            (self.generation, self.shown) = (generation(), None);
        }
        self.put_routes(routes, look)
    }

    /// Whether our table is as it was written. To show it takes long where there are many services, so that is done only where the
    /// number, which does not tell whose rules were changed, is not enough, and not when a change has just been written.
    fn are_untouched(&mut self) -> bool {
        let now = generation();
        let is_same = now == self.generation;
        match &self.shown {
            Some(shown) if !is_same || now.is_none() => {
                if show().as_ref() != Some(shown) {
                    return false;
                }
                self.generation = now;
            }
            Some(_) => {}
            None if !is_same => return false,
            None => {
                let Some(shown) = show() else { return false };
                self.shown = Some(shown).filter(|_| generation() == now);
            }
        }
        true
    }

    /// Let bridges answer for these addresses, each with its bridge, and for no others.
    pub(super) fn put_neighbours(
        &mut self,
        wanted: &BTreeSet<(String, IpAddr)>,
        look: bool,
    ) -> Result<(), String> {
        if wanted.is_empty() && self.neighbours.is_empty() {
            return Ok(());
        }
        let kernel = Rtnetlink::open().map_err(reason("rtnetlink"))?;
        if look {
            let proxied = kernel.proxied().map_err(reason("neighbours"))?;
            self.neighbours =
                proxied.into_iter().filter(|(device, _)| device.starts_with(BRIDGE_PREFIX)).collect();
        }
        for (bridge, address) in self.neighbours.difference(wanted) {
            // What went with its bridge is no mistake.
            let _ = kernel.delete_proxied(bridge, *address);
        }
        for (bridge, address) in wanted.difference(&self.neighbours) {
            kernel
                .add_proxied(bridge, *address)
                .map_err(|error| format!("neighbour {address} on {bridge}: {error}"))?;
        }
        self.neighbours.clone_from(wanted);
        Ok(())
    }

    fn put_routes(&mut self, wanted: &BTreeSet<Route>, look: bool) -> Result<(), String> {
        if *wanted == self.routes && (!look || wanted.is_empty()) {
            return Ok(());
        }
        let kernel = Rtnetlink::open().map_err(reason("rtnetlink"))?;
        for family in FAMILIES {
            let has_any = |routes: &BTreeSet<Route>| routes.iter().any(|route| route.family() == family);
            if has_any(wanted) && (look || !has_any(&self.routes)) {
                kernel.add_rule(family, TABLE, None).map_err(reason("the rule for our routing table"))?;
                // An earlier life of this program may have left others.
                let known = kernel.routes(family, TABLE).map_err(reason("routes"))?;
                self.routes.retain(|route| route.family() != family);
                self.routes.extend(known);
            }
        }
        for route in self.routes.difference(wanted) {
            // What went with its device is no mistake.
            let _ = kernel.delete_route(route, TABLE);
        }
        let known = std::mem::take(&mut self.routes);
        for route in wanted.difference(&known) {
            kernel.replace_route(route, TABLE).map_err(|error| format!("{route}: {error}"))?;
        }
        self.routes.clone_from(wanted);
        Ok(())
    }

    /// Take away what was put there, by this life of the program or an earlier one.
    pub(super) fn clear(&mut self) {
        if self.is_clean {
            return;
        }
        let _ = self.refused.across(|| run("nft", &["delete", "table", "inet", RULES], ""));
        if let Ok(kernel) = Rtnetlink::open() {
            FAMILIES.into_iter().for_each(|family| kernel.clear_table(family, TABLE));
        }
        *self = Self { is_clean: true, ..Self::new(Arc::clone(&self.refused)) };
    }

    /// Like [`Self::clear`], but does not assume that an earlier call left the kernel clean.
    pub(super) fn remove_all(&mut self) {
        self.is_clean = false;
        self.clear();
    }
}

/// Whether this host has a bridge of any network.
pub(super) fn has_bridges() -> bool {
    let all = std::fs::read_dir("/sys/class/net").into_iter().flatten().flatten();
    let mut names = all.map(|entry| entry.file_name());
    names.any(|name| name.to_string_lossy().starts_with(BRIDGE_PREFIX))
}

fn reason(what: &str) -> impl Fn(io::Error) -> String {
    move |error| format!("{what}: {error}")
}

fn show() -> Option<String> {
    // Without what is counted: that changes by itself.
    run("nft", &["--stateless", "list", "table", "inet", RULES], "").ok()
}

fn generation() -> Option<u32> {
    let told = generation::of_rules();
    told.inspect_err(|error| tracing::debug!(%error, "the kernel does not tell how often its rules changed"))
        .ok()
}

/// How a bridge has to be: it answers for addresses that are elsewhere, at once, and sends nobody another way.
pub(super) fn prepare_bridge(bridge: &str, hairpin: bool, ipv6: bool) -> Result<(), String> {
    let conf = format!("/proc/sys/net/ipv4/conf/{bridge}");
    write(&format!("{conf}/proxy_arp"), "1")?;
    write(&format!("{conf}/send_redirects"), "0")?;
    write(&format!("/proc/sys/net/ipv4/neigh/{bridge}/proxy_delay"), "0")?;
    if ipv6 {
        write(&format!("/proc/sys/net/ipv6/conf/{bridge}/proxy_ndp"), "1")?;
        write(&format!("/proc/sys/net/ipv6/neigh/{bridge}/proxy_delay"), "0")?;
    }
    if hairpin {
        // A task that asks itself by a virtual address: the flag goes with each start of its container.
        let kernel = Rtnetlink::open().map_err(reason("rtnetlink"))?;
        for port in kernel.ports(bridge).map_err(reason("ports of bridges"))? {
            // A container that is just gone took its port along.
            let _ = kernel.set_hairpin(port);
        }
    }
    Ok(())
}

fn write(path: &str, value: &str) -> Result<(), String> {
    if std::fs::read_to_string(path).is_ok_and(|now| now.trim() == value) {
        return Ok(());
    }
    std::fs::write(path, value).map_err(|error| format!("{path}: {error}"))
}

/// Whether this host has the device.
pub(super) fn exists(device: &str) -> bool {
    Path::new("/proc/sys/net/ipv4/conf").join(device).exists()
}

/// Whether bridges pass what they carry through the rules of IP.
pub(super) fn bridge_filter() -> bool {
    let flag = std::fs::read_to_string("/proc/sys/net/bridge/bridge-nf-call-iptables");
    flag.is_ok_and(|flag| flag.trim() == "1")
}
