//! Checks that a volume has one writer in the whole cluster, and that it finds every earlier row,
//! or those of its replica after a promotion. A replica never goes back to an earlier row.

use std::collections::BTreeMap;

use crate::engine::containers::Engine;

/// Acts as the application in the containers that mount a volume.
pub struct VolumeRows {
    volume: String,
    /// The number of rows that have been written.
    pub acknowledged: u64,
    /// The row that the volume must end with.
    last_row: u64,
    /// The number of rows that a promotion may lose.
    loss_max: u64,
    /// The host of the last write, and the newest row of each host's replica.
    writer: usize,
    replicated: BTreeMap<usize, u64>,
    /// The host and the last row of each source that a replica has taken over from.
    pub superseded: Vec<(usize, u64)>,
}

impl VolumeRows {
    #[must_use]
    pub fn new(volume: &str) -> Self {
        Self {
            volume: volume.to_owned(),
            acknowledged: 0,
            last_row: 0,
            loss_max: 0,
            writer: 0,
            replicated: BTreeMap::new(),
            superseded: Vec::new(),
        }
    }

    /// Accepts that another host continues from its replica, if that lacks at most `rows`.
    #[must_use]
    pub fn allowing_promotion(self, rows: u64) -> Self {
        Self { loss_max: rows, ..self }
    }

    /// Returns whether the copy on `engine` has every row.
    #[must_use]
    pub fn is_complete_on(&self, engine: &Engine) -> bool {
        engine.volumes.last_row(&self.volume) == self.last_row
    }

    /// Accepts the loss of the rows that the copy on `engine` lacks.
    pub fn continue_from(&mut self, engine: &Engine) {
        self.last_row = engine.volumes.last_row(&self.volume);
    }

    /// Makes the running container, if there is one, append a row.
    ///
    /// # Errors
    /// Describes the violation if several containers run, or if the container or a replica lacks
    /// earlier rows.
    pub fn write(&mut self, engines: &[Engine]) -> Result<(), String> {
        let volume = &self.volume;
        for (host, row) in engines.iter().filter_map(|it| Some((it.host, it.volumes.replicated_row(volume)?)))
        {
            if let Some(earlier) = self.replicated.insert(host, row).filter(|earlier| *earlier > row) {
                return Err(format!(
                    "the replica of volume {volume} on h{host} went from row {earlier} back to row {row}"
                ));
            }
        }
        let writers: Vec<&Engine> =
            engines.iter().flat_map(|engine| std::iter::repeat_n(engine, engine.users_of(volume))).collect();
        let engine = match writers[..] {
            [] => return Ok(()),
            [engine] => engine,
            _ => {
                let hosts: Vec<usize> = writers.iter().map(|engine| engine.host).collect();
                return Err(format!("volume {volume} has writers on hosts {hosts:?}"));
            }
        };
        self.acknowledged += 1;
        let found = engine.volumes.append(volume, self.acknowledged);
        let expected = std::mem::replace(&mut self.last_row, self.acknowledged);
        let (source, replicated) =
            (std::mem::replace(&mut self.writer, engine.host), self.replicated.get(&engine.host));
        if found == expected {
            return Ok(());
        }
        if source != engine.host && replicated == Some(&found) && expected.abs_diff(found) <= self.loss_max {
            self.superseded.push((source, expected));
            return Ok(());
        }
        Err(format!("volume {volume} on h{} ends with row {found} instead of row {expected}", engine.host))
    }
}
