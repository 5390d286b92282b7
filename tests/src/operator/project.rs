//! Generates the Compose project that the operator deploys.

use std::path::Path;

use anyhow::Result;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::plan::{Edit, Mistake, Operation, variant_name};

pub(super) const STACK: &str = "app";
pub(super) const SECRET: &str = "token";
pub(super) const SIDECAR: &str = "sidecar";
pub(super) const PUBLISHED_PORT: u16 = 8080;
/// The name of the data volume or directory after [`Mistake::RenamedVolume`].
pub(super) const MISTAKEN_NAME: &str = "storage";

const APP: &str = include_str!("app/app.py");
const DOCKERFILE: &str = "FROM app:base\nWORKDIR /app\nCOPY app.py code schema ./\n";
const POSTGRES_DATA: &str = "/var/lib/postgresql/data";

/// The shape of an application that stores the IDs that visitors send it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Project {
    pub dialect: Dialect,
    pub store: Store,
    pub mount: Mount,
    /// The number of tasks of the web service.
    pub replicas: u32,
    #[serde(default)]
    pub has_health_check: bool,
    /// Whether the web service depends on one that migrates the database.
    #[serde(default)]
    pub has_migration: bool,
    /// Whether the web service also stores each ID as a file in a named volume.
    #[serde(default)]
    pub has_uploads: bool,
    #[serde(default)]
    pub has_secret: bool,
    #[serde(default)]
    pub has_volume_replicas: bool,
    /// Whether another service joins the network namespace of the web service.
    #[serde(default)]
    pub has_sidecar: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Dialect {
    /// `shoal deploy` builds and deploys the project.
    Compose,
    /// `shoal stack deploy` deploys an image that the hosts have.
    Stack,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Store {
    /// The service `db` has the data. With the other stores, the web service has it.
    Postgres,
    Sqlite,
    /// SQLite with a write-ahead log.
    SqliteWal,
    Files,
}

/// How the data is mounted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mount {
    /// `data:/data`
    Named,
    /// `./data:/data`
    Directory,
    /// `/data`
    Anonymous,
    /// `.:/app`, with the data next to the code.
    Project,
}

impl Project {
    /// Returns whether Docker Compose would keep the project's data through the operation, and the
    /// project has what the operation needs.
    pub(super) fn supports(&self, operation: Operation) -> bool {
        let is_compose = self.dialect == Dialect::Compose;

        match operation {
            Operation::Deploy(Edit::Schema) | Operation::Mistake(Mistake::FailingMigration) => {
                self.has_migration
            }
            Operation::Deploy(Edit::Replicas | Edit::ServiceName) => self.can_scale(),
            Operation::Mistake(Mistake::RenamedVolume) => {
                matches!(self.mount, Mount::Named | Mount::Directory)
            }
            Operation::Deploy(Edit::Dialect) => !is_compose,
            Operation::Conflict(_) => self.mount == Mount::Project,
            Operation::Redeploy => self.mount != Mount::Anonymous,
            Operation::Copy | Operation::SetVariable | Operation::Colleague => is_compose,
            Operation::Preview => is_compose && !self.has_secret,
            Operation::RotateSecret => self.has_secret,
            Operation::Failover => self.has_volume_replicas,
            _ => true,
        }
    }

    /// Each container has its own anonymous volumes. In a stack file, each node has its own named
    /// ones too, as in Swarm.
    pub(super) fn can_scale(&self) -> bool {
        match self.dialect {
            Dialect::Compose => self.store == Store::Postgres || self.mount != Mount::Anonymous,
            Dialect::Stack => self.store == Store::Postgres && !self.has_uploads,
        }
    }

    /// Returns whether the web service can run on any host, and reports when a new task is ready.
    pub(super) fn can_move_without_outage(&self) -> bool {
        self.store == Store::Postgres && !self.has_uploads && self.has_health_check
    }
}

/// The content of a project's files at one time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Revision {
    pub(super) project: Project,
    code: u32,
    settings: u32,
    /// In a Compose project, this is the value of an untracked variable.
    pub(super) environment: u32,
    schema: u32,
    /// The content of a file that the application may change too.
    pub(super) notes: u32,
    /// The name of the web service.
    pub(super) web: &'static str,
    mistake: Option<Mistake>,
}

impl Revision {
    pub(super) fn first(project: Project) -> Self {
        Self { project, code: 0, settings: 0, environment: 0, schema: 0, notes: 0, web: "web", mistake: None }
    }

    /// Applies an edit. `number` must exceed that of every earlier edit.
    pub(super) fn edited(mut self, edit: Edit, number: u32) -> Self {
        match edit {
            Edit::Nothing => {}
            Edit::Code => self.code = number,
            Edit::Settings => self.settings = number,
            Edit::Environment => self.environment = number,
            Edit::Schema => self.schema = number,
            Edit::Dialect => self.project.dialect = Dialect::Compose,
            Edit::Replicas => self.project.replicas = self.project.replicas % 3 + 1,
            Edit::HealthCheck => self.project.has_health_check ^= true,
            Edit::ServiceName => self.web = if self.web == "web" { "site" } else { "web" },
        }
        self
    }

    pub(super) fn with_mistake(self, mistake: Mistake) -> Self {
        Self { mistake: Some(mistake), ..self }
    }

    /// Returns the version string that the application serves.
    pub(super) fn version(&self) -> String {
        let Self { code, settings, environment, schema, .. } = self;
        format!("code={code} settings={settings} environment={environment} schema={schema}")
    }

    /// Returns the name of the service that has the data.
    pub(super) fn data_service(&self) -> &'static str {
        if self.project.store == Store::Postgres { "db" } else { self.web }
    }

    /// Returns the command that deploys the files in a checkout.
    pub(super) fn command(&self, checkout: &str) -> String {
        match self.project.dialect {
            Dialect::Compose => {
                // Replicas that write to the project need the user's consent, except in version 0.4.
                let is_pinned = self.project.mount == Mount::Project && self.project.replicas > 1;
                let consent = " $(shoal deploy --help | grep -q -e --conflicts && echo --path .=volume)";

                format!(
                    "cd {checkout}; shoal deploy --change-dialect --remove-orphans --backup daily{}",
                    if is_pinned { consent } else { "" }
                )
            }
            Dialect::Stack => {
                format!("cd {checkout}; shoal stack deploy --change-dialect --prune -c compose.yaml {STACK}")
            }
        }
    }

    /// Writes the files that differ, as an editor would.
    pub(super) fn write(&self, dir: &Path) -> Result<()> {
        let files = [
            ("compose.yaml", serde_json::to_string_pretty(&self.compose_file())?),
            ("Dockerfile", DOCKERFILE.to_owned()),
            ("app.py", APP.to_owned()),
            ("code", self.code.to_string()),
            ("schema", self.schema.to_string()),
            ("notes", self.notes.to_string()),
            ("settings", self.settings.to_string()),
            (".env", format!("ENVIRONMENT={}\n", self.environment)),
            (".gitignore", ".env\n".to_owned()),
        ];

        std::fs::create_dir_all(dir)?;
        for (name, content) in files {
            if std::fs::read_to_string(dir.join(name)).ok().as_ref() != Some(&content) {
                std::fs::write(dir.join(name), content)?;
            }
        }
        Ok(())
    }

    fn compose_file(&self) -> Value {
        let project = &self.project;
        let mut file = json!({ "services": { self.web: self.web_service() }, "volumes": {} });

        if project.dialect == Dialect::Compose {
            file["name"] = json!(STACK);
        } else {
            file["version"] = json!("3.8");
        }
        if project.store == Store::Postgres {
            file["services"]["db"] = self.database_service();
        }
        if project.has_migration {
            file["services"]["migrate"] = self.migration_service();
        }
        if project.has_sidecar {
            file["services"][SIDECAR] = json!({
                "image": "app:base",
                "command": ["sleep", "1000000"],
                "init": true,
                "restart": "unless-stopped",
                "network_mode": format!("service:{}", self.web),
            });
        }
        if project.mount == Mount::Named {
            file["volumes"][self.data_name()] = json!({});
        }
        if project.has_uploads {
            file["volumes"]["uploads"] = json!({});
        }
        if project.has_secret {
            file["secrets"] = json!({ SECRET: { "external": true } });
        }

        if self.mistake == Some(Mistake::MissingImage) {
            let service = &mut file["services"][self.data_service()];
            service["image"] = json!("missing:1");
            service.as_object_mut().map(|fields| fields.remove("build"));
        }
        file
    }

    /// Returns what the web service and the migration have in common.
    fn application(&self) -> Value {
        let data = if self.project.mount == Mount::Project { "/app/data" } else { "/data" };
        let mut service = json!({
            "environment": {
                "STORE": variant_name(&self.project.store),
                "DATA": data,
                "ENVIRONMENT": self.environment.to_string(),
            },
        });

        if self.project.dialect == Dialect::Compose {
            service["build"] = json!(".");
            service["environment"]["ENVIRONMENT"] = json!("${ENVIRONMENT}");
        } else {
            service["image"] = json!("app:base");
            for (name, value) in [("CODE", self.code), ("SETTINGS", self.settings), ("SCHEMA", self.schema)] {
                service["environment"][name] = json!(value.to_string());
            }
        }
        service
    }

    fn web_service(&self) -> Value {
        let project = &self.project;
        let port = if self.mistake == Some(Mistake::WrongPort) { 8001 } else { 8000 };

        let mut service = self.application();
        let mut mounts = Vec::new();
        service["ports"] = json!([format!("{PUBLISHED_PORT}:{port}")]);
        service["deploy"] =
            json!({ "replicas": project.replicas, "labels": { "shoal.route": format!("lab:{port}/http") } });

        if project.dialect == Dialect::Compose {
            service["restart"] = json!("unless-stopped");
            mounts.push("./settings:/settings:ro".to_owned());
        }
        if project.store != Store::Postgres {
            mounts.push(self.data_mount("/data"));
        }
        if project.has_uploads {
            service["environment"]["UPLOADS"] = json!("/uploads");
            mounts.push("uploads:/uploads".to_owned());
        }
        if project.store != Store::Postgres || project.has_uploads {
            self.protect(&mut service);
        }
        service["volumes"] = json!(mounts);

        if project.has_secret {
            service["secrets"] = json!([SECRET]);
        }
        if project.has_migration {
            service["environment"]["HAS_MIGRATION"] = json!("1");
            service["depends_on"] = json!({ "migrate": { "condition": "service_completed_successfully" } });
        }

        let is_check_wrong = self.mistake == Some(Mistake::WrongHealthCheck);
        if project.has_health_check || is_check_wrong {
            let url = format!("http://127.0.0.1:8000/{}", if is_check_wrong { "missing" } else { "version" });
            service["healthcheck"] = json!({ "test": ["CMD", "wget", "-qO-", url], "interval": "3s" });
        }
        if self.mistake == Some(Mistake::CrashAtStart) {
            service["command"] = json!(["python", "-S", "/app/app.py", "crash"]);
        }
        service
    }

    fn database_service(&self) -> Value {
        let mut service = json!({
            "image": "postgres:17",
            "volumes": [self.data_mount(POSTGRES_DATA)],
            "healthcheck": { "test": ["CMD", "pg_isready"], "interval": "3s", "start_period": "120s" },
        });

        if self.project.dialect == Dialect::Compose {
            service["restart"] = json!("unless-stopped");
        }
        self.protect(&mut service);
        service
    }

    fn migration_service(&self) -> Value {
        let action = if self.mistake == Some(Mistake::FailingMigration) { "crash" } else { "migrate" };

        let mut service = self.application();
        service["command"] = json!(["python", "-S", "/app/app.py", action]);
        service["depends_on"] = json!({ "db": { "condition": "service_healthy" } });
        service
    }

    fn data_name(&self) -> &'static str {
        if self.mistake == Some(Mistake::RenamedVolume) { MISTAKEN_NAME } else { "data" }
    }

    fn data_mount(&self, target: &str) -> String {
        match self.project.mount {
            Mount::Named => format!("{}:{target}", self.data_name()),
            Mount::Directory => format!("./{}:{target}", self.data_name()),
            Mount::Anonymous => target.to_owned(),
            Mount::Project => ".:/app".to_owned(),
        }
    }

    fn protect(&self, service: &mut Value) {
        let labels = &mut service["deploy"]["labels"];

        // A busy machine needs longer than the default to copy a volume.
        if self.project.mount != Mount::Project {
            labels["shoal.volume.pause"] = json!("10s");
        }
        if self.project.dialect == Dialect::Stack {
            labels["shoal.volume.backup"] = json!("daily");
        }
        if self.project.has_volume_replicas {
            labels["shoal.volume.replicas"] = json!("1");
            labels["shoal.volume.replicas.interval"] = json!("15s");
        }
    }
}
