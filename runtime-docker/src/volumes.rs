//! Lists the engine's named volumes and watches them for changes.

use std::collections::BTreeMap;
use std::time::Duration;

use bollard::Docker;
use bollard::query_parameters::ListVolumesOptions;
use shoal_agent::task::ControllerError;
use shoal_model::{ListedVolume, VolumeScope, is_anonymous_volume};
use shoal_state::storage::ScratchVolume;
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;
use tokio::sync::Mutex;

use crate::call::{Failure, within};
use crate::raw::Request;
use crate::volume_data::{STAGING_PREFIX, VolumeData, directory, series_of, stamp};

/// Timeout for listing volumes. It is long because the engine queries every volume plugin and
/// retries an unresponsive one for 15 s or more.
const LIST_TIMEOUT: Duration = Duration::from_secs(90);
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// Request target that subscribes to volume events, with the URL-encoded filter
/// `{"type":["volume"],"event":["create","destroy","prune"]}`. The engine sends the response header
/// before it subscribes, and `since` makes it replay the events in between.
const EVENTS_TARGET: &str = "/events?since=1&filters=%7B%22type%22%3A%5B%22volume%22%5D%2C%22event%22\
                             %3A%5B%22create%22%2C%22destroy%22%2C%22prune%22%5D%7D";

pub(crate) async fn list(
    docker: &Docker,
    data: Option<&VolumeData>,
) -> Result<BTreeMap<String, ListedVolume>, ControllerError> {
    let listed = within(LIST_TIMEOUT, docker.list_volumes(None::<ListVolumesOptions>)).await;
    let volumes = listed.map_err(Failure::unavailable)?.volumes.unwrap_or_default();
    let unstamped = ListedVolume { scope: VolumeScope::Local, stamp: None };
    let mut all = BTreeMap::new();
    if let Some(data) = data {
        let names = Box::pin(data.unconverted_volumes(&volumes)).await;
        let names = names.map_err(|error| ControllerError::Unavailable(error.to_string()))?;
        all.extend(names.into_iter().map(|name| (name, unstamped)));
    }

    let named = volumes.into_iter().filter(|it| !is_anonymous_volume(&it.name) && !is_temporary(&it.name));
    let classified = named.filter_map(|volume| {
        let scope = VolumeScope::of(&volume.driver, |key| volume.options.get(key).map(String::as_str))?;
        let stamp = directory(&volume).ok().and_then(|data| stamp::read(&data));
        Some((volume.name, ListedVolume { scope, stamp }))
    });
    let listed = tokio::task::spawn_blocking(move || {
        all.extend(classified);
        all
    })
    .await;
    listed.map_err(|error| ControllerError::Unavailable(error.to_string()))
}

fn is_temporary(name: &str) -> bool {
    name.starts_with(STAGING_PREFIX) || name.starts_with(ScratchVolume::PREFIX) || series_of(name).is_some()
}

/// A subscription to volume events. It stays open between calls, so no event is lost, and it reads
/// the socket directly because the content of the events does not matter.
#[derive(Default)]
pub(crate) struct VolumeEvents(Mutex<Option<UnixStream>>);

impl VolumeEvents {
    /// Returns after an event, and whenever the subscription begins or ends. Cancel-safe.
    pub(crate) async fn changed(&self, socket: &str) {
        let mut subscription = self.0.lock().await;
        if subscription.is_none() {
            *subscription = Request::get(EVENTS_TARGET).open(socket.as_ref()).await.ok();
        }
        if let Some(stream) = subscription.as_mut()
            && matches!(stream.read(&mut [0; 4096]).await, Ok(1..))
        {
            return;
        }
        *subscription = None;
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}
