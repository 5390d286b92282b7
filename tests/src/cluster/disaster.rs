//! Executes the disaster recovery guide on three managers.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use super::Cluster;
use crate::markdown::repository;

const MANAGERS: [usize; 3] = [1, 2, 3];

impl Cluster<'_> {
    /// Takes a backup, deletes the data directories of h1 to h3, and runs the commands of the
    /// guide. Returns their output, and the time from the first to the end of the last.
    pub fn recover_from_disaster(&mut self) -> Result<(String, Duration)> {
        let [file, key] =
            ["cluster.backup", "backup.key"].map(|it| self.lab.dir().join(it).display().to_string());
        let _ = fs::remove_file(&file);
        fs::write(&key, self.shoal(1, &["backup", "key"])?)?;
        self.shoal(1, &["backup", "create", "--output", &file])?;
        MANAGERS.into_iter().try_for_each(|host| self.kill(host))?;
        for host in MANAGERS {
            fs::remove_dir_all(self.lab.host(host).node_data())?;
            self.start(host)?;
        }
        let guide = fs::read_to_string(repository().join("docs/operations/disaster-recovery.md"))?;
        let (mut output, started_at) = (String::new(), Instant::now());
        for (host, command) in
            guide.lines().filter_map(|line| line.trim().strip_prefix('h')?.split_once("$ shoal "))
        {
            let printed =
                output.split_once("shoal cluster join --token ").map(|(_, rest)| rest.split_whitespace());
            let argument = |word| match word {
                "cluster.backup" => Some(file.as_str()),
                "backup.key" => Some(key.as_str()),
                "TOKEN" => printed.clone()?.next(),
                "ADDRESS" => printed.clone()?.nth(1),
                other => Some(other),
            };
            let args: Option<Vec<_>> = command.split(' ').map(argument).collect();
            let text =
                self.shoal(host.parse()?, &args.with_context(|| format!("no join command in:\n{output}"))?)?;
            output = format!("{output}{text}\n");
        }
        Ok((output, started_at.elapsed()))
    }
}
