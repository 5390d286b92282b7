//! Resolves the paths in a file, which are relative to that file's project.

use std::path::Path;

use super::dialect::Dialect;
use super::host::{Host, clean};

pub(super) struct Resolver<'a> {
    pub(super) host: &'a Host,
    pub(super) dialect: Dialect,
    /// The directory that the file's paths are relative to.
    pub(super) dir: &'a Path,
    /// The directory of the whole project. It differs from `dir` for an included file.
    pub(super) project: &'a Path,
}

impl Resolver<'_> {
    pub(super) fn absolute(&self, path: &str) -> String {
        self.host.absolute(path, self.dir)
    }

    /// Resolves a build context, unless it is a URL or refers to a service.
    pub(super) fn build_context(&self, context: &str) -> String {
        let is_remote = context.contains("://")
            || ["git@", "github.com/", "service:"].iter().any(|prefix| context.starts_with(prefix));
        if is_remote { context.to_owned() } else { self.absolute(context) }
    }

    /// Resolves the source of a bind mount. In the Compose dialect, a path on this machine starts
    /// with `./` or `~`, so that it is the same in every checkout, and a path on the node with `/`.
    pub(super) fn mount_source(&self, source: &str) -> String {
        if !self.dialect.is_compose() {
            return self.absolute(source);
        }

        // `${PWD}/data` means the same as `./data`.
        let is_in_project = self.project.parent().is_some() && Path::new(source).starts_with(self.project);
        if (source.starts_with(['/', '~']) || has_drive(source)) && !is_in_project {
            return source.to_owned();
        }
        format!("./{}", relative(&clean(&self.dir.join(source)), self.project))
    }
}

/// Returns the way from `base` to `path`, with slashes.
pub(super) fn relative(path: &Path, base: &Path) -> String {
    let common = path.iter().zip(base).take_while(|(a, b)| a == b).count();
    let up = base.iter().skip(common).map(|_| "..".to_owned());
    let down = path.iter().skip(common).map(|name| name.to_string_lossy().into_owned());
    up.chain(down).collect::<Vec<_>>().join("/")
}

/// Returns whether a path starts like `C:\` or `C:/`.
pub(super) fn has_drive(path: &str) -> bool {
    matches!(path.as_bytes(), [letter, b':', b'\\' | b'/', ..] if letter.is_ascii_alphabetic())
}

/// Returns whether a volume source is a host path rather than a volume name.
pub(super) fn is_path(source: &str) -> bool {
    source.starts_with(['/', '.', '~']) || has_drive(source)
}

/// Splits `[SOURCE:]TARGET[:OPTIONS]`. The colon of a drive letter does not separate, but `c:/data`
/// without a further path mounts the volume `c`.
pub(super) fn mount_parts(text: &str) -> Vec<&str> {
    let source_end = has_drive(text).then(|| text[2..].find(":/")).flatten().map(|at| at + 2);
    match source_end {
        Some(end) => std::iter::once(&text[..end]).chain(text[end + 1..].split(':')).collect(),
        None => text.split(':').collect(),
    }
}
