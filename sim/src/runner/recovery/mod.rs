//! Simulates the loss of data and state, while an application writes to a pinned volume and an
//! operator follows the documented procedures in random order.
//!
//! A run has several *episodes*. Each starts with a healthy cluster, which then suffers one
//! disaster among routine operations and faults. The checker requires that the serving copy has
//! every acknowledged row unless the operator has forced a choice, and that force is only needed
//! after a copy has been damaged.

mod operator;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use shoal_actors::api::{BackupApi as _, LocalState, NodeApi as _};
use shoal_actors::backup::Backup;
use tokio::time::{Instant, sleep};

use self::operator::{KEY, Operation, VOLUME};
use crate::checkers::VolumeRows;
use crate::engine::volumes::VolumeDisk;
use crate::options::{Options, Profile};
use crate::report::trace::Trace;
use crate::transport::fabric::Depth;
use crate::world::World;
use crate::world::host::Host;

const EPISODES: usize = 2;
const WRITE_INTERVAL: Duration = Duration::from_millis(50);
const SECOND: Duration = Duration::from_secs(1);
/// Time within which the operator must get the application to write again.
const RECOVERY_MAX: Duration = Duration::from_secs(240);
/// Longer than the interval at which a running task's volumes are stamped.
const STAMP_WAIT: Duration = Duration::from_secs(32);
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(86_400);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Disaster {
    /// A host loses its volumes, for a while or for good.
    VolumesDisappear,
    /// A host's volumes return to an earlier state.
    VolumesRevert,
    /// The disks of one or all managers return to an earlier state, while other hosts are late.
    ManagersRevert,
    /// All managers are lost, and an old backup is restored while other hosts are late.
    Restore,
    /// All hosts stay off until their certificates have expired.
    CertificatesExpire,
}

impl Disaster {
    const ALL: [Self; 5] = [
        Self::VolumesDisappear,
        Self::VolumesRevert,
        Self::ManagersRevert,
        Self::Restore,
        Self::CertificatesExpire,
    ];
}

struct Site {
    world: World,
    rng: ChaCha8Rng,
    rows: Rc<RefCell<VolumeRows>>,
    /// The time for which all hosts have been off, in milliseconds.
    skipped_ms: i64,
    /// Whether a copy of the volume has been damaged in this episode.
    is_damaged: bool,
    started_at: Instant,
    log: Rc<RefCell<Vec<String>>>,
}

/// Runs one seed.
///
/// # Errors
/// Returns the violation, followed by the steps that led to it.
pub async fn run(seed: u64) -> anyhow::Result<()> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed ^ 0xda7a);
    let calm = Options::generated(seed, Profile::Calm, Depth::Fast, RECOVERY_MAX);
    let (hosts, managers) = if rng.random_bool(0.25) { (4, 3) } else { (3, 1) };
    let mut world =
        World::new(Options { hosts, managers, cert_life: CERTIFICATE_LIFETIME, ..calm }, Trace::new(false));
    world.form().await?;
    world.hosts.iter().for_each(|host| host.engine.set_failure_rates(Default::default()));
    let engines: Vec<_> = world.hosts.iter().map(|host| host.engine.clone()).collect();
    let (rows, log) = (Rc::new(RefCell::new(VolumeRows::new(VOLUME))), Rc::default());
    let mut site = Site {
        world,
        rng,
        rows: Rc::clone(&rows),
        skipped_ms: 0,
        is_damaged: false,
        started_at: Instant::now(),
        log: Rc::clone(&log),
    };
    let application = async {
        loop {
            let written = rows.borrow_mut().write(&engines);
            written.map_err(anyhow::Error::msg)?;
            sleep(WRITE_INTERVAL).await;
        }
    };
    let result = tokio::select! {
        biased;
        violation = application => violation,
        result = Box::pin(site.episodes()) => result,
    };
    result.map_err(|error| anyhow::anyhow!("{error:#}\n{}", log.borrow().join("\n")))
}

impl Site {
    fn note(&self, text: impl std::fmt::Display) {
        self.log.borrow_mut().push(format!("{:8.2} s  {text}", self.started_at.elapsed().as_secs_f64()));
    }

    fn host(&mut self, number: usize) -> &mut Host {
        &mut self.world.hosts[number - 1]
    }

    fn numbers(&self) -> std::ops::RangeInclusive<usize> {
        1..=self.world.hosts.len()
    }

    fn any_host(&mut self) -> usize {
        let numbers = self.numbers();
        self.rng.random_range(numbers)
    }

    fn managers(&self) -> Vec<usize> {
        let is_manager = |host: &&Host| host.node().is_some_and(|node| node.local().is_manager);
        self.world.hosts.iter().filter(is_manager).map(|host| host.number).collect()
    }

    /// Returns a host that has the volume, or any host.
    fn holder(&mut self) -> usize {
        let holders: Vec<_> =
            self.numbers().filter(|it| self.world.hosts[it - 1].engine.volumes.contains(VOLUME)).collect();
        let holder = holders.choose(&mut self.rng).copied().filter(|_| self.rng.random_bool(0.8));
        holder.unwrap_or_else(|| self.any_host())
    }

    async fn pause(&mut self, most: Duration) {
        sleep(self.rng.random_range(Duration::ZERO..=most)).await;
    }

    async fn power_off(&mut self, number: usize) {
        self.note(format_args!("h{number} is turned off"));
        self.host(number).kill().await;
        self.host(number).engine.reboot();
    }

    async fn start(&mut self, number: usize) -> anyhow::Result<()> {
        if self.host(number).node().is_none() {
            self.note(format_args!("h{number} starts"));
        }
        self.host(number).start().await
    }

    async fn episodes(&mut self) -> anyhow::Result<()> {
        self.create_backup_key().await?;
        self.recover().await?;
        for _ in 0..EPISODES {
            let disaster = *Disaster::ALL.choose(&mut self.rng).context("there are no disasters")?;
            self.note(format_args!("episode: {disaster:?}"));
            self.is_damaged = false;
            match disaster {
                Disaster::VolumesDisappear => self.lose_volumes().await?,
                Disaster::VolumesRevert => self.revert_volumes().await?,
                Disaster::ManagersRevert => self.revert_managers().await?,
                Disaster::Restore => self.restore().await?,
                Disaster::CertificatesExpire => self.expire_certificates().await?,
            }
            self.operate(2).await;
            self.recover().await?;
        }
        Ok(())
    }

    /// Runs up to `most` operations. The last one may still be in progress on return.
    async fn operate(&mut self, most: usize) {
        for _ in 0..self.rng.random_range(0..=most) {
            if let Some(operation) = Operation::ALL.choose(&mut self.rng).copied() {
                self.perform(operation).await;
            }
            let most = if self.rng.random_bool(0.5) { SECOND } else { 4 * SECOND };
            self.pause(most).await;
        }
    }

    /// Operates the cluster, sometimes during an ordinary fault.
    async fn work(&mut self) -> anyhow::Result<()> {
        self.operate(2).await;
        let number = self.any_host();
        match self.rng.random_range(0..6) {
            0 => self.power_off(number).await,
            1 => {
                self.note(format_args!("the daemon of h{number} is killed"));
                self.host(number).kill().await;
            }
            2 => {
                let jump_ms = self.rng.random_range(-3_600_000..3_600_000);
                self.note(format_args!("the clock of h{number} jumps by {jump_ms} ms"));
                self.world.hosts[number - 1].clock.set_offset(self.skipped_ms + jump_ms);
            }
            3 => {
                self.note(format_args!("the disks of h{number} fill up"));
                self.set_full(number, true);
            }
            _ => {}
        }
        self.operate(2).await;
        self.set_full(number, false);
        self.world.hosts[number - 1].clock.set_offset(self.skipped_ms);
        self.start(number).await
    }

    fn set_full(&mut self, number: usize, is_full: bool) {
        self.host(number).engine.volumes.set_full(is_full);
        self.host(number).files.set_full(is_full);
    }

    /// Returns the disk that the host had before.
    async fn replace_volumes(&mut self, number: usize, disk: VolumeDisk) -> anyhow::Result<VolumeDisk> {
        // Nothing can take away the volume of a running container.
        if self.host(number).engine.users_of(VOLUME) > 0 || self.rng.random_bool(0.3) {
            self.power_off(number).await;
        }
        self.note(format_args!("the volumes of h{number} are replaced"));
        self.host(number).engine.remove_unstarted();
        let before = self.host(number).engine.volumes.disk();
        self.host(number).engine.volumes.set_disk(disk);
        self.is_damaged = true;
        self.start(number).await.map(|()| before)
    }

    async fn lose_volumes(&mut self) -> anyhow::Result<()> {
        self.work().await?;
        let number = self.holder();
        let disk = self.replace_volumes(number, VolumeDisk::default()).await?;
        self.operate(3).await;
        // A disk that returns would hide the copy that a move has made since.
        if self.rng.random_bool(0.5) && !self.host(number).engine.volumes.contains(VOLUME) {
            self.replace_volumes(number, disk).await?;
        }
        Ok(())
    }

    async fn revert_volumes(&mut self) -> anyhow::Result<()> {
        let number = self.holder();
        let disk = self.host(number).engine.volumes.disk();
        // A copy passes for the current one until the managers have seen its stamp advance.
        if self.rng.random_bool(0.3) {
            sleep(STAMP_WAIT).await;
        } else {
            self.perform(Operation::Update).await;
            sleep(5 * SECOND).await;
        }
        self.work().await?;
        self.replace_volumes(number, disk).await.map(drop)
    }

    async fn revert_managers(&mut self) -> anyhow::Result<()> {
        self.operate(1).await;
        let mut managers = self.managers();
        managers.shuffle(&mut self.rng);
        let is_one_of_several = managers.len() > 1 && self.rng.random_bool(0.5);
        managers.truncate(if is_one_of_several { 1 } else { managers.len() });
        let disks: Vec<_> = managers.iter().map(|it| self.world.hosts[it - 1].disk.copy()).collect();
        let keys = self.node_keys();
        self.work().await?;
        // A node that has renewed its certificate since then would have to join as a new one.
        if self.node_keys().is_some_and(|now| Some(now) != keys) {
            return Ok(());
        }
        if is_one_of_several {
            self.power_off(managers[0]).await;
        } else {
            self.turn_off_some(&managers).await;
        }
        self.note(format_args!("the disks of the managers {managers:?} revert"));
        for (number, files) in managers.iter().zip(disks) {
            self.host(*number).disk.revert(files);
        }
        for number in managers {
            self.start(number).await?;
        }
        self.pause(8 * SECOND).await;
        Ok(())
    }

    /// Stops the daemons of the managers, and turns off random hosts.
    async fn turn_off_some(&mut self, managers: &[usize]) {
        for number in self.numbers() {
            if self.rng.random_bool(0.4) {
                self.power_off(number).await;
            } else if managers.contains(&number) {
                self.host(number).kill().await;
            }
        }
    }

    async fn back_up(&mut self) -> anyhow::Result<Backup> {
        let node = self.leader().context("there is no leader")?;
        let (file, _) = node.create_backup().await?;
        let (_, content) = node.read_backup(file.name).await?.context("the backup is missing")?;
        Ok(node.open_backup(content, KEY).await?)
    }

    async fn restore(&mut self) -> anyhow::Result<()> {
        self.operate(1).await;
        let (backup, mut managers) = (self.back_up().await?, self.managers());
        self.work().await?;
        self.turn_off_some(&managers).await;
        managers.shuffle(&mut self.rng);
        for number in &managers {
            self.note(format_args!("h{number} loses its data directory"));
            let host = self.host(*number);
            host.disk.wipe();
            host.files.wipe();
            host.records.wipe();
        }
        let first = *managers.first().context("there is no manager")?;
        self.start(first).await?;
        self.note(format_args!("the backup is restored on h{first}"));
        self.host(first).node().context("the node is not running")?.restore(backup, None).await?;
        self.pause(20 * SECOND).await;
        Ok(())
    }

    async fn expire_certificates(&mut self) -> anyhow::Result<()> {
        self.work().await?;
        let mut numbers: Vec<_> = self.numbers().collect();
        self.skipped_ms += i64::try_from(3 * CERTIFICATE_LIFETIME.as_millis())?;
        for number in &numbers {
            self.power_off(*number).await;
        }
        self.world.hosts.iter().for_each(|host| host.clock.set_offset(self.skipped_ms));
        numbers.shuffle(&mut self.rng);
        for number in numbers {
            self.start(number).await?;
            self.pause(3 * SECOND).await;
        }
        Ok(())
    }

    /// Starts all hosts, and follows the procedures until the application writes again.
    async fn recover(&mut self) -> anyhow::Result<()> {
        let (deadline, mut healthy_rounds) = (Instant::now() + RECOVERY_MAX, 0);
        while healthy_rounds < 2 {
            for number in self.numbers() {
                if self.rng.random_bool(0.5) {
                    self.start(number).await?;
                }
                let state = self.host(number).node().map(|node| node.local());
                ensure!(
                    state.as_ref().is_none_or(|it| it.state != LocalState::Error),
                    "h{number} has failed: {state:?}"
                );
            }
            let before = self.rows.borrow().acknowledged;
            sleep(SECOND).await;
            let is_healthy = self.repair().await? && self.rows.borrow().acknowledged > before;
            healthy_rounds = if is_healthy { healthy_rounds + 1 } else { 0 };
            if Instant::now() >= deadline {
                bail!("the cluster has not recovered: {}", self.describe());
            }
        }
        Ok(())
    }
}
