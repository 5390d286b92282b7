//! Checks that a volume has one writer in the whole cluster, and that it finds every earlier row.

use crate::engine::containers::Engine;

/// Acts as the application in the containers that mount a volume.
pub struct VolumeRows {
    volume: String,
    /// The number of rows that have been written.
    pub acknowledged: u64,
}

impl VolumeRows {
    #[must_use]
    pub fn new(volume: &str) -> Self {
        Self { volume: volume.to_owned(), acknowledged: 0 }
    }

    /// Makes the running container, if there is one, append a row.
    ///
    /// # Errors
    /// Describes the violation if several containers run, or if the container lacks earlier rows.
    pub fn write(&mut self, engines: &[Engine]) -> Result<(), String> {
        let volume = &self.volume;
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
        let (rows, expected) = (engine.volumes.append(volume), self.acknowledged);
        if rows == expected {
            return Ok(());
        }
        Err(format!("volume {volume} on h{} has {rows} of {expected} rows", engine.host))
    }
}
