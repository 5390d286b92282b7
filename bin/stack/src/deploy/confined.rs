//! Prepares a project that comes from an untrusted commit.
//!
//! [`Host::Confined`] limits the loader's own reads. The paths that later stages and Buildx read get
//! the same check here.

use std::path::{Path, PathBuf};

use shoal_model::labels::{JOB_RERUN, SCHEDULE};

use crate::compose::{Build, ComposeErrors, ContentSource, Host, Project};

/// The additional contexts that are not on this machine. Other schemes, such as `cwd://`, are.
const REMOTE_CONTEXTS: [&str; 3] = ["service:", "docker-image://", "https://"];
const NO_BUILD_NODE: &str = "this source cannot build: add it with --build-node (--preview-build-node for \
                             previews), or build in CI and set `image` and `build: !reset null` in an \
                             override file";

/// Rejects the paths that leave the checkout, and all builds unless the deployment `may_build`.
pub fn check(project: &Project, may_build: bool) -> Result<(), ComposeErrors> {
    let host = &project.host;
    let mut errors = Vec::new();

    for content in &project.contents {
        if let ContentSource::File(path) = &content.source {
            errors.extend(check_path(host, path).err().map(|it| content.location.error(it)));
        }
    }
    for mount in project.services.iter().flat_map(|it| &it.project_mounts) {
        errors.extend(check_path(host, &mount.local).err().map(|it| mount.location.error(it)));
    }
    for build in project.services.iter().filter_map(|it| it.build.as_ref()) {
        let checked = if may_build { check_build(host, build) } else { Err(NO_BUILD_NODE.to_owned()) };
        errors.extend(checked.err().map(|it| build.location.error(it)));
    }

    if errors.is_empty() { Ok(()) } else { Err(ComposeErrors(errors)) }
}

/// Moves the contexts and Dockerfiles of all builds to `original`, a copy of the checkout in which
/// nothing is decrypted. Only build secrets still come from the checkout.
///
/// # Errors
/// Returns the builds that leave the copy, for example through a link back to the checkout.
pub fn build_from(project: &mut Project, original: &Path) -> Result<(), ComposeErrors> {
    let mut errors = Vec::new();

    for build in project.services.iter_mut().filter_map(|it| it.build.as_mut()) {
        errors.extend(move_build(build, &project.host, original).err().map(|it| build.location.error(it)));
    }

    if errors.is_empty() { Ok(()) } else { Err(ComposeErrors(errors)) }
}

fn move_build(build: &mut Build, checkout: &Host, original: &Path) -> Result<(), String> {
    if let Host::Confined(root) = checkout {
        let contexts = [&mut build.context].into_iter().chain(build.additional_contexts.values_mut());
        for path in contexts.chain(&mut build.dockerfile) {
            if let Ok(rest) = Path::new(path).strip_prefix(root) {
                *path = PathBuf::from_iter(original.iter().chain(rest)).to_string_lossy().into_owned();
            }
        }
    }

    let host = Host::confined(original)
        .map_err(|error| format!("failed to open {}: {error}", original.display()))?;
    context_paths(build).iter().try_for_each(|path| check_path(&host, path))
}

/// Makes jobs run only when they change. Otherwise, every unrelated commit would be a release.
pub fn rerun_jobs_on_change(project: &mut Project) {
    for spec in project.services.iter_mut().map(|it| &mut it.spec) {
        if spec.is_job() && !SCHEDULE.is_set(spec.labels()) {
            spec.labels_mut().entry(JOB_RERUN.key.to_owned()).or_insert_with(|| "on-change".into());
        }
    }
}

fn check_path(host: &Host, path: &Path) -> Result<(), String> {
    // The loader has resolved all paths, so anything else is a URL.
    if !path.is_absolute() {
        return Err("invalid URL: expected a path in the checkout".to_owned());
    }
    host.check_content(path).map_err(|error| format!("{}: {error}", path.display()))
}

fn check_build(host: &Host, build: &Build) -> Result<(), String> {
    if !build.entitlements.is_empty() || build.network.as_deref() == Some("host") {
        return Err("a source's build cannot have host access: remove `privileged`, `entitlements` and \
                    `network: host`, or build in CI"
            .to_owned());
    }
    if !build.ssh.is_empty() {
        return Err("ssh would use keys from outside the checkout: use a build secret".to_owned());
    }
    if !build.cache_from.iter().chain(&build.cache_to).all(|it| is_registry_cache(it)) {
        return Err("this cache can use files outside the checkout: use type=registry".to_owned());
    }
    if build.dockerfile.as_ref().is_some_and(|it| it.contains(':')) {
        return Err("invalid dockerfile: expected a path in the checkout, without a colon".to_owned());
    }

    let mut paths = context_paths(build);
    for secret in &build.secrets {
        if let ContentSource::File(path) = &secret.source {
            paths.push(path.clone());
        }
    }
    paths.iter().try_for_each(|path| check_path(host, path))
}

/// Returns the paths that Buildx sends to the builder, apart from secrets.
fn context_paths(build: &Build) -> Vec<PathBuf> {
    let is_local = |context: &&String| !REMOTE_CONTEXTS.iter().any(|it| context.starts_with(it));

    let mut paths = vec![PathBuf::from(&build.context)];
    paths.extend(build.additional_contexts.values().filter(is_local).map(PathBuf::from));
    paths.extend(build.dockerfile_paths());
    paths
}

/// Accepts an image's name, or a list of known fields.
fn is_registry_cache(entry: &str) -> bool {
    entry.split(',').all(|field| match field.split_once('=') {
        Some(("type", kind)) => matches!(kind, "registry" | "inline"),
        Some((key, _)) => matches!(key, "ref" | "mode" | "compression" | "ignore-error"),
        None => true,
    })
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::compose::testing::{compose_project, directory};
    use crate::compose::{Dialect, Sources, load, project};

    /// Loads a file in which `DIR` stands for `place`. All places have the same valid files.
    fn deploy(text: &str, place: &str) -> Result<(), String> {
        let dir = directory(&[("repo/compose.yaml", text.replace("DIR", place).as_str())]);
        let root = dir.path().canonicalize().unwrap().join("repo");
        for place in ["inside", "../outside", ".git"].map(|it| root.join(it)) {
            std::fs::create_dir(&place).unwrap();
            std::fs::write(place.join("a.yaml"), "services: {a: {image: a}}").unwrap();
            std::fs::write(place.join("vars"), "A=1").unwrap();
        }
        std::os::unix::fs::symlink("../outside", root.join("link")).unwrap();

        deploy_checkout(&root)
    }

    fn deploy_checkout(root: &Path) -> Result<(), String> {
        load_checkout(root).map(drop)
    }

    fn load_checkout(root: &Path) -> Result<Project, String> {
        let files = vec![root.join("compose.yaml")];
        let host = Host::confined(root).unwrap();
        let sources = Sources { files, host, dialect: Dialect::Compose, ..Sources::default() };
        let mut loaded = load(&sources).map_err(|it| it.to_string())?;
        project(&mut loaded, "shop", &BTreeSet::new())
            .and_then(|it| check(&it, true).map(|()| it))
            .map_err(|it| it.to_string())
    }

    /// Returns the build with these keys, and the directory of `checkout` and `original`, for which
    /// `TOP` stands.
    fn build_from_original(keys: &str) -> Result<(Build, PathBuf), String> {
        let dir = directory(&[("checkout/app/key", "plain"), ("original/app/key", "encrypted")]);
        let top = dir.path().canonicalize().unwrap();
        let text = format!("services: {{b: {{build: {{{keys}}}}}}}\nsecrets: {{s: {{file: app/key}}}}");

        for tree in ["checkout", "original"].map(|it| top.join(it)) {
            std::fs::write(tree.join("compose.yaml"), text.replace("TOP", top.to_str().unwrap())).unwrap();
            std::os::unix::fs::symlink("../checkout/app", tree.join("relative")).unwrap();
            std::os::unix::fs::symlink(top.join("checkout/app"), tree.join("absolute")).unwrap();
        }

        let mut project = load_checkout(&top.join("checkout")).unwrap();
        build_from(&mut project, &top.join("original")).map_err(|it| it.to_string())?;
        Ok((project.services.remove(0).build.unwrap(), top))
    }

    #[test]
    fn only_the_secrets_of_a_build_come_from_the_decrypted_checkout() {
        let keys =
            "context: ., dockerfile: TOP/checkout/app/key, additional_contexts: {a: ./app}, secrets: [s]";
        let (build, top) = build_from_original(keys).unwrap();

        assert_eq!(
            context_paths(&build),
            ["original", "original/app", "original/app/key"].map(|it| top.join(it))
        );
        assert_eq!(build.secrets[0].source, ContentSource::File(top.join("checkout/app/key")));
    }

    #[test]
    fn build_cannot_return_to_the_decrypted_checkout() {
        for place in ["./relative", "./absolute", "TOP/checkout/../checkout/app"] {
            for keys in ["context: DIR", "additional_contexts: {a: DIR}", "dockerfile: DIR/key"] {
                let result = build_from_original(&keys.replace("DIR", place));
                assert!(result.is_err_and(|it| it.contains("outside the checkout")), "{keys} in {place}");
            }
        }
    }

    #[test]
    fn no_key_reads_outside_the_checkout() {
        for text in [
            "include: [DIR/a.yaml]",
            "include: [{path: inside/a.yaml, env_file: DIR/vars}]",
            "services: {b: {extends: {file: DIR/a.yaml, service: a}}}",
            "services: {b: {image: b, env_file: [{path: DIR/vars, required: false}]}}",
            "services: {b: {image: b, label_file: [DIR/vars]}}",
            "services: {b: {image: b, security_opt: [seccomp=DIR/vars]}}",
            "services: {b: {image: b, volumes: ['DIR:/a']}}",
            "services: {b: {image: b, secrets: [s]}}\nsecrets: {s: {file: DIR/vars}}",
            "services: {b: {image: b, configs: [c]}}\nconfigs: {c: {file: DIR}}",
            "services: {b: {build: DIR}}",
            "services: {b: {build: {context: ., dockerfile: DIR/vars}}}",
            "services: {b: {build: {context: ., dockerfile: missing/../DIR/vars}}}",
            "services: {b: {build: {context: ., additional_contexts: {a: DIR}}}}",
            "services: {b: {build: {context: ., secrets: [s]}}}\nsecrets: {s: {file: DIR/vars}}",
        ] {
            assert_eq!(deploy(text, "./inside"), Ok(()), "{text}");

            for place in ["../outside", "./link", "./.git"] {
                let result = deploy(text, place);
                assert!(result.is_err_and(|it| it.contains("outside the checkout")), "{text} in {place}");
            }
        }
    }

    #[test]
    fn builds_cannot_reach_this_machine_through_buildx() {
        for keys in [
            "context: 'cwd://..'",
            "dockerfile: 'cwd://../a'",
            "additional_contexts: {a: 'oci-layout:///run'}",
            "ssh: [default]",
            "cache_to: ['type=registry,TYPE=local']",
            "cache_from: ['type=local,src=/run']",
        ] {
            let result = deploy(&format!("services:\n  b:\n    build: {{{keys}}}"), "");
            assert!(result.is_err_and(|it| it.contains("the checkout")), "{keys}");
        }
    }

    #[test]
    fn only_used_submodules_and_lfs_files_are_rejected() {
        for (keys, cause) in [
            ("build: ./app", None),
            ("build: ./site", Some("site/theme is a submodule")),
            ("env_file: [{path: site/theme/vars, required: false}]", Some("site/theme is a submodule")),
            ("volumes: ['./assets:/a']", Some("assets/logo is in Git LFS")),
            ("env_file: assets/logo", Some("assets/logo is in Git LFS")),
        ] {
            let text = format!("services:\n  b:\n    image: b\n    {keys}");
            let dir = directory(&[
                ("compose.yaml", text.as_str()),
                ("app/Dockerfile", "FROM scratch"),
                ("assets/logo", "version https://git-lfs.github.com/spec/v1"),
            ]);
            let root = dir.path().canonicalize().unwrap();
            std::fs::create_dir_all(root.join("site/theme")).unwrap();

            let result = deploy_checkout(&root);
            match cause {
                Some(cause) => assert!(result.unwrap_err().contains(cause), "{keys}"),
                None => assert_eq!(result, Ok(())),
            }
        }
    }

    #[test]
    fn builds_get_no_host_access() {
        for keys in ["network: host", "privileged: true", "entitlements: [network.host]"] {
            let result = deploy(&format!("services:\n  b:\n    build: {{{keys}}}"), "");
            assert!(result.is_err_and(|it| it.contains("host access")), "{keys}");
        }
    }

    #[test]
    fn build_needs_a_build_node() {
        let (project, _dir) = compose_project("shop", &[("compose.yaml", "services: {a: {build: .}}")]);

        assert!(check(&project, false).unwrap_err().to_string().contains("--build-node"));
    }

    #[test]
    fn jobs_rerun_on_change_by_default() {
        let text = "services:
  a: {image: a}
  b: {image: a, deploy: {mode: replicated-job}}
  c: {image: a, deploy: {mode: replicated-job, labels: {shoal.job.rerun: always}}}";
        let mut project = compose_project("shop", &[("compose.yaml", text)]).0;
        rerun_jobs_on_change(&mut project);

        let values = project.services.iter().map(|it| it.spec.label(JOB_RERUN.key));
        assert_eq!(Vec::from_iter(values), [None, Some("on-change"), Some("always")]);
    }
}
