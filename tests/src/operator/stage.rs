//! The hosts, the laptop and the bucket, which many plans use one after another.

use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context as _, Result};

use crate::lab::{Lab, Systemd};
use crate::life::{LAPTOP, SERVERS, Site, until};
use crate::markdown::repository;
use crate::postgres;
use crate::protection::S3;
use crate::receiver::Receiver;

/// The absolute path of the directory with the packages of the earlier release.
const EARLIER_PACKAGES: &str = "SHOAL_EARLIER_PACKAGES";
const DISK_SIZE: &str = "6G";

pub struct Stage<'lab> {
    pub(super) site: Site<'lab>,
    pub(super) bucket: S3,
    /// The target of notifications.
    pub(super) receiver: Receiver,
    pub(super) earlier_packages: Option<PathBuf>,
    runs: AtomicUsize,
}

impl<'lab> Stage<'lab> {
    /// Boots four hosts without Shoal, and packages the programs under test. The lab needs five
    /// hosts, and cannot be reused.
    pub fn prepare(lab: &'lab mut Lab) -> Result<Self> {
        let bucket = S3::start(lab, LAPTOP)?;
        let receiver = Receiver::start(lab.host(LAPTOP))?;
        postgres::import_image(lab, &[LAPTOP])?;
        SERVERS.into_iter().try_for_each(|host| Systemd::create_disk(lab.host(host), DISK_SIZE))?;

        let stage = Self {
            site: Site::boot(lab)?,
            bucket,
            receiver,
            earlier_packages: std::env::var_os(EARLIER_PACKAGES).map(PathBuf::from),
            runs: AtomicUsize::new(0),
        };
        stage.prepare_laptop().context("failed to prepare the laptop")?;
        SERVERS.into_iter().try_for_each(|host| stage.prepare_server(host))?;
        Ok(stage)
    }

    fn prepare_laptop(&self) -> Result<()> {
        self.site.build_packages()?;

        let repository = repository();
        let (repository, scripts) = (repository.display(), "tests/src/operator/app");
        self.site.run(&format!(
            "bash '{repository}/{scripts}/images.sh' '{repository}'
            install '{repository}/{scripts}/ssh' bin/ssh"
        ))?;

        let extract = "shoal_*_$(dpkg --print-architecture).deb";
        self.site.run(&format!("dpkg-deb --extract packages/{extract} current"))?;
        if let Some(packages) = &self.earlier_packages {
            self.site.run(&format!("dpkg-deb --extract '{}'/{extract} earlier", packages.display()))?;
        }
        Ok(())
    }

    /// Loads the images, and saves the disk in the state of a new host.
    fn prepare_server(&self, host: usize) -> Result<()> {
        let dir = self.site.lab.host(host).dir().display();
        self.site.run(&format!("docker --host unix://{dir}/docker.sock load --input images.tar"))?;

        // Each installation of an engine has another ID.
        self.site.on(
            host,
            &format!("systemctl stop docker; rm -f {dir}/engine/engine-id; sync -f {dir}/engine"),
        )?;
        self.cut_power(host)?;
        self.site.server(host)?.save_disk()
    }

    /// Makes all hosts new, and removes the laptop's context and project. Returns a number that
    /// differs for each call.
    pub(super) fn reset(&self) -> Result<usize> {
        self.site.lab.heal_all()?;
        self.site
            .run("pkill -KILL -x 'shoal|ssh' || true; nft delete table inet outage 2>/dev/null || true")?;
        self.site.run("rm -rf app colleague ssh-fault .docker/contexts .config/shoal .local .cache")?;

        for host in SERVERS {
            if !self.site.server(host)?.is_off() {
                until("the host to lose power", || self.cut_power(host))?;
            }
            std::fs::write(self.site.lab.host(host).node_log(), "")?;
        }
        SERVERS.into_iter().try_for_each(|host| self.reinstall(host))?;

        Ok(self.runs.fetch_add(1, Ordering::Relaxed))
    }

    /// Selects the CLI of the `current` or the `earlier` release.
    pub(super) fn use_cli(&self, release: &str) -> Result<()> {
        self.site.run(&format!("ln -sf ~/{release}/usr/bin/shoal bin/shoal")).map(drop)
    }

    /// Boots a host that is off with a new disk.
    pub(super) fn reinstall(&self, host: usize) -> Result<()> {
        self.site.server(host)?.revert_disk()?;
        self.restore_power(host)
    }

    /// The link goes down first, so that no peer sees the host's connections close.
    pub(super) fn cut_power(&self, host: usize) -> Result<()> {
        self.site.lab.cut(host)?;

        let result = self.site.server(host)?.cut_power();
        if result.is_err() {
            self.site.lab.heal(host)?;
        }
        result
    }

    pub(super) fn restore_power(&self, host: usize) -> Result<()> {
        self.site.server(host)?.restore_power()?;
        self.site.lab.heal(host)?;

        until("the host to boot", || self.site.on(host, "systemctl is-active ssh")).map(drop)
    }
}
