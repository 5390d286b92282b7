//! The kinds of single points of failure, with their texts.

use std::collections::BTreeSet;

/// Maximum number of objects that a message names.
const NAMES_MAX: usize = 100;

/// A kind of single point of failure. They are listed in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Risk {
    OneNode,
    OneManager,
    OneIngressNode,
    OneAddress,
    ReplicasOnOneNode,
    OneReplica,
    OneEligibleNode,
    PinnedService,
    ManualFailover,
    NoVolumeReplica,
    NoVolumeBackup,
    UploadOnOneNode,
    ImageOnOneNode,
    NoBackupDestination,
    BackupDirectory,
    NoNotifications,
    NoHeartbeat,
}

impl Risk {
    /// Returns whether a cluster of one node cannot avoid the risk, so that [`Self::OneNode`]
    /// stands for it.
    pub(super) const fn follows_from_one_node(self) -> bool {
        !matches!(
            self,
            Self::OneNode
                | Self::NoVolumeBackup
                | Self::NoBackupDestination
                | Self::BackupDirectory
                | Self::NoNotifications
                | Self::NoHeartbeat
        )
    }

    /// Describes the risk of the objects in `names`.
    #[must_use]
    pub fn message(self, names: &BTreeSet<String>) -> String {
        let summary = self.summary();
        let shown = Vec::from_iter(names.iter().map(String::as_str).take(NAMES_MAX)).join(", ");

        match names.len() {
            0 => summary.to_owned(),
            1..=NAMES_MAX => format!("{summary}: {shown}"),
            all => format!("{summary}: {shown} and {} more", all - NAMES_MAX),
        }
    }

    const fn summary(self) -> &'static str {
        match self {
            Self::OneNode => "everything stops if the only node fails",
            Self::OneManager => "nothing is deployed or replaced if the only manager fails",
            Self::OneIngressNode => "all routes stop if the only ingress node fails",
            Self::OneAddress => "names that resolve to only one address",
            Self::ReplicasOnOneNode => "services with all replicas on one node",
            Self::OneReplica => "services with only one replica",
            Self::OneEligibleNode => "services that no other node may run",
            Self::PinnedService => "services that stay down if the node with their data fails",
            Self::ManualFailover => "services whose volume replica takes over only on request",
            Self::NoVolumeReplica => "volumes with backups but no replica",
            Self::NoVolumeBackup => "volumes with a replica but no backups",
            Self::UploadOnOneNode => "services whose uploaded image or files only one manager keeps",
            Self::ImageOnOneNode => "services whose image is on one node and in no known registry",
            Self::NoBackupDestination => "the cluster state has no backup outside the managers",
            Self::BackupDirectory => "backups go to a directory that may be lost with a manager",
            Self::NoNotifications => "failures are not reported, because there is no notification target",
            Self::NoHeartbeat => "the loss of the whole cluster is not reported",
        }
    }

    /// Returns the action that removes the risk.
    #[must_use]
    pub const fn remedy(self) -> &'static str {
        match self {
            Self::OneNode => "Add two hosts with `shoal node add HOST HOST`",
            Self::OneManager | Self::UploadOnOneNode => {
                "Run three managers: `shoal node add HOST`, or `shoal node promote NODE` for a worker"
            }
            Self::OneIngressNode => {
                "Add managers, or run `shoal node update --label-add shoal.ingress=true NODE`"
            }
            Self::OneAddress => {
                "Add a DNS record for each ingress node, unless the address is a load balancer or a \
                 floating IP"
            }
            Self::ReplicasOnOneNode => "Run `shoal service update --label-add shoal.rebalance=on SERVICE`",
            Self::OneReplica => {
                "If two may run at once, set `deploy.replicas: 2`, or run `shoal service scale SERVICE=2`"
            }
            Self::OneEligibleNode => "Activate or label another node, or relax the service's constraints",
            Self::PinnedService => {
                "Add the service label shoal.volume.replicas=1, and run `shoal volume failover VOLUME` after \
                 a failure. shoal.volume.replicas.promote-max-age automates that, but loses the last writes"
            }
            Self::ManualFailover => {
                "Run `shoal volume failover VOLUME` after a failure. The service label \
                 shoal.volume.replicas.promote-max-age automates that, but loses the last writes"
            }
            Self::NoVolumeReplica => "Add the label shoal.volume.replicas=1 to their services",
            Self::NoVolumeBackup => {
                "Run `shoal deploy --backup hourly`, or add the service label shoal.volume.backup=hourly"
            }
            Self::ImageOnOneNode => "Push the image to a registry, or build it with `shoal deploy`",
            Self::NoBackupDestination => "Run `shoal cluster backup destination set URL`",
            Self::BackupDirectory => {
                "Unless it is a network file system, run `shoal cluster backup destination set URL` with S3 \
                 or SFTP"
            }
            Self::NoNotifications => "Add a target with `shoal notify add`, and another with --heartbeat",
            Self::NoHeartbeat => "Run `shoal notify add NAME --heartbeat URL`",
        }
    }
}
