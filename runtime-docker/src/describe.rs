//! Builds the node description from the engine's `/info`.

use std::path::Path;
use std::time::Duration;

use bollard::models::SystemInfo;
use shoal_model::{EngineInfo, NodeDescription, Platform, Resources};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::generic;

/// Maximum number of reported resource names, because managers limit the size of a description.
/// Further resources are only counted.
const RESOURCE_NAMES_MAX: usize = 128;
const MEASURE_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) fn from_info(info: SystemInfo) -> NodeDescription {
    let plugins = info.plugins.unwrap_or_default();
    let kinds = [
        ("Authorization", plugins.authorization),
        ("Log", plugins.log),
        ("Network", plugins.network),
        ("Volume", plugins.volume),
    ];
    let mut named: Vec<(String, String)> = kinds
        .into_iter()
        .flat_map(|(kind, names)| names.unwrap_or_default().into_iter().map(move |name| (kind.into(), name)))
        .collect();
    named.sort_unstable();
    let labels = info.labels.unwrap_or_default();
    let labels = labels.iter().map(|label| {
        let (key, value) = label.split_once('=').unwrap_or((label, ""));
        (key.to_string(), value.to_string())
    });
    let resources = info.generic_resources.unwrap_or_default();
    let engine = EngineInfo {
        version: info.server_version.unwrap_or_default(),
        labels: labels.collect(),
        plugins: named,
        storage_driver: info.driver.unwrap_or_default(),
        kernel_version: info.kernel_version.unwrap_or_default(),
        operating_system: info.operating_system.unwrap_or_default(),
        named_resources: generic::names(&resources).into_iter().take(RESOURCE_NAMES_MAX).collect(),
        volume_disk_bytes: 0,
    };
    NodeDescription {
        platform: Platform {
            os: info.os_type.unwrap_or_default(),
            architecture: info.architecture.unwrap_or_default(),
        },
        resources: Resources {
            nano_cpus: positive(info.ncpu) * 1_000_000_000,
            memory_bytes: positive(info.mem_total),
            generic: generic::amounts(resources),
            ..Resources::default()
        },
        engine,
        ..NodeDescription::default()
    }
}

/// Returns the size of the file system with the volumes of the engine in `directory`, or 0 if this
/// process cannot access it in time.
pub(crate) async fn volume_disk_bytes(directory: Option<String>) -> u64 {
    let measure = move || rustix::fs::statvfs(Path::new(&directory?).join("volumes")).ok();

    match timeout(MEASURE_TIMEOUT, spawn_blocking(measure)).await {
        Ok(Ok(Some(disk))) => disk.f_blocks.saturating_mul(disk.f_frsize),
        _ => 0,
    }
}

fn positive(value: Option<i64>) -> u64 {
    value.and_then(|value| u64::try_from(value).ok()).unwrap_or_default()
}
