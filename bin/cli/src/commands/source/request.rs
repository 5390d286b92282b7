//! Converts the flags of `source add` to requests.

use std::path::{Path, PathBuf};

use serde_json::json;
use shoal_api_types::v1::operations::PutSource;
use shoal_api_types::v1::{SourceImage, SourceRequest};
use shoal_model::preview;

use super::config::Config;
use crate::args::SourceAdd;
use crate::commands::notify::read_secret;
use crate::error::{CliError, Outcome};
use crate::registry::add_login;
use shoal_stack::deploy::change::Values;

/// The sources that one command creates.
pub(super) struct Requests<'a> {
    flags: &'a SourceAdd,
    /// Has the repository's credentials, but no keys or variables of a deployment.
    shared: Config,
    production: Config,
    previews: Option<Config>,
}

impl<'a> Requests<'a> {
    /// Reads the files and the local variables that the flags name.
    pub(super) fn read(flags: &'a SourceAdd) -> Outcome<Self> {
        let SourceAdd { project, previews, .. } = flags;
        let shared = shared_config(flags)?;

        let mut production = Config {
            age_key: content(&project.age_key)?,
            docker_config: docker_config(&project.with_registry_auth)?,
            ..shared.clone()
        };
        production.deploy_args.extend(repeated("env-file", &project.env_file));

        let previews = match &previews.pattern {
            Some(pattern) => Some(Config {
                name: preview::tenant_name(&flags.stack),
                branch: pattern.clone(),
                is_previews: true,
                age_key: content(&previews.preview_age_key)?,
                docker_config: docker_config(&previews.preview_registry_auth)?,
                ..shared.clone()
            }),
            None => None,
        };
        Ok(Self { flags, shared, production, previews })
    }

    /// Returns the node that would build both production and the previews.
    pub(super) fn shared_build_node(&self) -> Option<&str> {
        let of_previews = self.flags.previews.preview_build_node.as_deref();
        self.flags.permissions.build_node.as_deref().filter(|node| Some(*node) == of_previews)
    }

    /// Returns a temporary source that only polls.
    pub(super) fn trial(&self, image: &SourceImage) -> PutSource {
        let config = Config { name: format!("{}-check", self.flags.stack), ..self.shared.clone() };

        let mut trial = self.put(&config, image);
        trial.request.check = Some(true);
        trial
    }

    pub(super) fn production(&self, image: &SourceImage) -> PutSource {
        self.put(&self.production, image)
    }

    pub(super) fn previews(&self, image: &SourceImage) -> Option<PutSource> {
        self.previews.as_ref().map(|config| self.put(config, image))
    }

    fn put(&self, config: &Config, image: &SourceImage) -> PutSource {
        let SourceAdd { permissions, previews, webhook, .. } = self.flags;
        let webhook = if config.is_previews { &previews.preview_webhook } else { webhook };
        let build_node =
            if config.is_previews { &previews.preview_build_node } else { &permissions.build_node };

        let mut config = config.clone();
        config.deploy_args.extend(build_node.is_some().then(|| "--build-node=self".to_owned()));

        let request = SourceRequest {
            stack: Some(config.stack.clone()),
            url: Some(config.url.clone()),
            branch: Some(config.branch.clone()),
            previews: Some(config.is_previews),
            administrator: Some(permissions.administrator && !config.is_previews),
            grants: (!config.is_previews && !permissions.administrator).then(|| grants(self.flags)),
            outbound: Some(permissions.allow_outbound.clone()),
            build_node: build_node.clone(),
            webhook_host: webhook.clone(),
            config: Some(json!(config).to_string()),
            image: Some(image.clone()),
            ..SourceRequest::default()
        };
        PutSource { name: config.name, request }
    }
}

fn shared_config(flags: &SourceAdd) -> Outcome<Config> {
    let SourceAdd { project, login, .. } = flags;

    let mut deploy_args = repeated("file", &project.file);
    deploy_args.extend(repeated("profile", &project.profile));
    // A preview takes only the service, the path and the port from a route.
    deploy_args.extend(repeated("route", &project.route));
    deploy_args.extend(repeated("path", &project.path));
    deploy_args.extend(project.prune.then(|| "--prune".to_owned()));

    Ok(Config {
        name: flags.stack.clone(),
        stack: flags.stack.clone(),
        url: flags.url.clone(),
        branch: flags.branch.clone(),
        directory: project.directory.clone().unwrap_or_default(),
        deploy_args,
        username: login.username.clone(),
        token: content(&login.token_file)?,
        ca_certificate: content(&login.ca_file)?,
        // OpenSSH rejects a key with Windows line ends, or without a final one.
        ssh_key: content(&login.ssh_key)?.map(|key| key.replace('\r', "") + "\n"),
        known_hosts: content(&login.known_hosts)?,
        webhook_secret: content(&flags.webhook_secret_file)?,
        ..Config::default()
    })
}

/// Includes the hosts of `--route`, because they come from the administrator and not from a commit.
pub(super) fn grants(flags: &SourceAdd) -> Vec<String> {
    let routes = flags.project.route.iter().filter_map(|route| route.rsplit('=').next());
    let hosts = routes.filter(|route| *route != "off").filter_map(|route| route.split([':', '/']).next());

    hosts.map(|host| format!("host:{host}")).chain(flags.permissions.allow.clone()).collect()
}

fn repeated(flag: &str, values: &[String]) -> Vec<String> {
    values.iter().map(|value| format!("--{flag}={value}")).collect()
}

fn content(path: &Option<PathBuf>) -> Outcome<Option<String>> {
    path.as_deref().map(read_secret).transpose()
}

/// The administrator's own logins are not copied, because they can usually push.
fn docker_config(logins: &[String]) -> Outcome<Option<String>> {
    let mut config = json!({});

    for login in logins {
        let invalid = || CliError::Usage("invalid registry login: expected USER@REGISTRY=FILE".to_owned());
        let (account, file) = login.split_once('=').ok_or_else(invalid)?;
        let (user, registry) = account.rsplit_once('@').ok_or_else(invalid)?;
        if user.is_empty() || registry.is_empty() || registry.contains('/') {
            return Err(invalid());
        }

        add_login(&mut config, registry, user, &read_secret(Path::new(file))?);
    }
    Ok((!logins.is_empty()).then(|| config.to_string()))
}

/// Reads the values of `--env` or `--preview-env`.
pub(super) fn variables(flags: &[String]) -> Outcome<Values> {
    let variable = |text: &String| match text.split_once('=') {
        Some((name, value)) => Ok((name.to_owned(), value.to_owned())),
        None => std::env::var(text).map(|value| (text.clone(), value)).map_err(|_| {
            CliError::Usage(format!("invalid variable {text:?}: expected K=V, or one that is set locally"))
        }),
    };
    flags.iter().map(|text| variable(text).map(|(name, value)| (name, Some(value)))).collect()
}
