//! Removes the stack, and checks that the hosts keep nothing of it in secret.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use super::project::{PUBLISHED_PORT, STACK};
use super::run::Operator;
use super::violation::Rule;
use crate::life::until;

/// Returns whether `name` is a set-aside copy of a volume that is not listed.
fn is_orphan(name: &str, listed: &BTreeSet<String>) -> bool {
    let volume =
        [".replaced-", ".replica-", ".moved-"].into_iter().find_map(|word| Some(name.rsplit_once(word)?.0));
    volume.is_some_and(|volume| !listed.contains(volume))
}

impl Operator<'_> {
    pub(super) fn check_leftovers(&mut self) -> Result<()> {
        self.visitors.set_hosts(&BTreeSet::new());
        self.insist(&format!("shoal stack rm --volumes --yes {STACK}"))?;

        let are_clean = || {
            let listed: BTreeSet<_> = self.api().all_volumes()?.into_iter().map(|it| it.name).collect();

            let copies =
                listed.iter().filter(|it| it.starts_with(&format!("{STACK}_")) && is_orphan(it, &listed));
            ensure!(
                copies.clone().count() == 0,
                "copies have outlived their volumes: {:?}",
                Vec::from_iter(copies)
            );

            for host in self.present() {
                let mut left = self.remains(host)?;
                left.retain(|line| line.strip_prefix("volume ").is_none_or(|name| !listed.contains(name)));
                ensure!(left.is_empty(), "h{host} still has {left:?}");
            }
            Ok(())
        };
        until("the hosts to be clean", are_clean)
            .map_err(|error| Rule::Leftovers.violated(format!("{error:#}")))
    }

    /// Lists what a host has, from its disk and its kernel rather than from Shoal.
    ///
    /// A power loss can leave a container's directory without its configuration. That is not a
    /// container, because the engine neither loads it nor has a request that removes it.
    fn remains(&self, host: usize) -> Result<Vec<String>> {
        let script = format!(
            "shopt -s nullglob; cd {}/engine
            for path in containers/*/config.v2.json; do echo container $(grep -oP '\"Name\":\"/\\K[^\"]*' $path); done
            for path in volumes/*/ shoal-replicas/*/volumes/*/; do echo volume $(basename $path); done
            nft list ruleset | grep -w {PUBLISHED_PORT} || true
            ss -Hltn sport {PUBLISHED_PORT}",
            self.stage.site.lab.host(host).dir().display()
        );
        Ok(self.stage.site.on(host, &script)?.lines().map(str::to_owned).collect())
    }
}
