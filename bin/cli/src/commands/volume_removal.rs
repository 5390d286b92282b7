//! `shoal volume rm`, and the volumes of `shoal stack rm --volumes`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_api_types::v1::operations::{PlanVolumeRemoval, RemoveVolume};
use shoal_api_types::v1::{VolumeRemoval, VolumeRemovalRequest};
use shoal_model::units::format_size;

use crate::client::Client;
use crate::error::{CliError, Outcome};
use crate::output;

/// Nodes measure or delete all files of a volume within one request.
const TIMEOUT: Duration = Duration::from_secs(900);

/// The volumes that a command is about to delete.
pub(super) struct Removal {
    client: Client,
    volumes: BTreeMap<String, VolumeRemoval>,
    node: Option<String>,
    /// The stacks that have any of the volumes.
    pub(super) stacks: BTreeSet<String>,
}

pub(super) async fn run(client: &Client, names: Vec<String>, node: Option<String>, yes: bool) -> Outcome {
    let queries = names.into_iter().map(|name| PlanVolumeRemoval {
        volume: Some(name),
        node: node.clone(),
        stack: None,
    });
    let removal = Removal::plan(client, queries.collect()).await?;
    removal.confirm(yes)?;
    Removal { node, ..removal }.delete().await
}

impl Removal {
    pub(super) async fn of_stacks(client: &Client, stacks: &[String]) -> Outcome<Self> {
        let queries = stacks.iter().map(|stack| PlanVolumeRemoval {
            volume: None,
            node: None,
            stack: Some(stack.clone()),
        });
        Self::plan(client, queries.collect()).await
    }

    async fn plan(client: &Client, queries: Vec<PlanVolumeRemoval>) -> Outcome<Self> {
        let client = client.clone().with_timeout(TIMEOUT);
        let mut volumes = BTreeMap::new();
        let mut kept = BTreeSet::new();
        let mut stacks = BTreeSet::new();
        for query in queries {
            let stack = query.stack.clone();
            let plan = client.call(query).await?;
            stacks.extend(stack.filter(|_| !plan.volumes.is_empty()));
            volumes.extend(plan.volumes.into_iter().map(|volume| (volume.name.clone(), volume)));
            kept.extend(plan.kept);
        }

        for reason in kept {
            print_status!("kept: {reason}");
        }
        Ok(Self { client, volumes, node: None, stacks })
    }

    /// Lists the data, and asks unless `yes` is set.
    pub(super) fn confirm(&self, yes: bool) -> Outcome {
        if self.volumes.is_empty() {
            return Ok(());
        }

        let rows: Vec<_> = self.volumes.values().flat_map(rows).collect();
        output::print(&output::untruncated_table(&["VOLUME", "NODE", "DATA", "SIZE", "LAST BACKUP"], &rows));

        let warning = "This data will be deleted permanently. Backups stay at their destination.";
        if !yes {
            return output::confirm(warning);
        }
        print_status!("{warning}");
        Ok(())
    }

    /// Deletes each volume, even after one has failed.
    pub(super) async fn delete(self) -> Outcome {
        let option = self.node.as_ref().map(|node| format!(" --node {node}")).unwrap_or_default();
        let place = self.node.as_ref().map(|node| format!(" on node {node}")).unwrap_or_default();

        let mut failed = Vec::new();
        for (name, volume) in self.volumes {
            let request =
                VolumeRemovalRequest { confirmation: Some(volume.confirmation), node: self.node.clone() };
            match self.client.call(RemoveVolume { name: name.clone(), request }).await {
                Ok(_) => output::print(&format!("removed volume {name}{place}")),
                Err(error) => {
                    print_status!("error: {error}");
                    failed.push(name);
                }
            }
        }

        if failed.is_empty() {
            return Ok(());
        }
        Err(CliError::failed(format!(
            "the removal is incomplete: `shoal volume rm {}{option}` lists and deletes the rest",
            failed.join(" ")
        )))
    }
}

fn rows(volume: &VolumeRemoval) -> Vec<Vec<String>> {
    let backup = volume
        .backed_up_at
        .as_ref()
        .map_or_else(|| "none".to_owned(), |at| output::age(at, crate::clock::now()));
    let row = |node: &str, data: &str, size: &str| {
        [&*volume.name, node, data, size, &*backup].map(str::to_owned).to_vec()
    };
    if volume.copies.is_empty() {
        return vec![row("", "only pins", "")];
    }

    let rows = volume.copies.iter().map(|copy| {
        let size = copy.size.map_or_else(|| "unknown".to_owned(), |bytes| format_size(bytes as f64));
        row(&copy.node, if copy.is_replica { "replica" } else { "volume" }, &size)
    });
    rows.collect()
}
