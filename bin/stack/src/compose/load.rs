//! Loads a project's Compose files, along with `.env` and the files that they include or extend.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::budget::Budget;
use super::canonical::{canonical, interpolate};
use super::error::{ComposeError, Result, SourcePosition};
use super::fields::At;
use super::host::{Host, working_directory};
use super::merge::{merge, sweep};
use super::tree::{Data, Node, parse};
use super::untrusted;
use super::variables::{Variables, read_file};

/// Maximum nesting depth of `include` and `extends`.
const DEPTH_MAX: usize = 16;
/// Maximum number of services in a stack.
const SERVICES_MAX: usize = 1_000;
/// Default Compose file names. The first one that exists is used.
const DEFAULT_FILES: [&str; 5] =
    ["compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml", "docker-stack.yml"];

/// Input files and variables of a project.
#[derive(Debug, Default)]
pub struct Sources {
    /// Compose files, where later ones override earlier ones and `-` is stdin. If empty, the
    /// default names are tried in the current directory.
    pub files: Vec<PathBuf>,
    /// Variable files. If empty, `.env` is used if it exists.
    pub env_files: Vec<PathBuf>,
    /// Process environment, which takes precedence over variable files.
    pub environment: BTreeMap<String, String>,
}

/// A merged project tree with its variables and memory budget.
#[derive(Debug)]
pub struct LoadedProject {
    pub(crate) root: Node,
    pub(crate) variables: Variables,
    pub(crate) budget: Budget,
    pub(crate) host: Host,
}

impl LoadedProject {
    /// Returns the top-level `name`.
    pub fn name(&self) -> Option<String> {
        self.root.get("name")?.as_text().map(str::to_owned)
    }

    /// Returns the warnings about the files' syntax and variables.
    pub fn warnings(&self) -> Vec<String> {
        let unset = |name| format!("the variable {name} is not set: defaulting to an empty string");
        self.variables.unset.iter().map(unset).chain(self.variables.warnings.iter().cloned()).collect()
    }

    /// Returns the merged project as one file.
    pub fn to_yaml(&self) -> String {
        super::write::write(&self.root)
    }
}

/// Reads and merges a project's files into one tree.
pub fn load(sources: &Sources) -> Result<LoadedProject> {
    let here = working_directory(&sources.environment);
    let files = match &sources.files[..] {
        [] => match DEFAULT_FILES.iter().map(|name| here.join(name)).find(|path| path.exists()) {
            Some(found) => vec![found],
            None => {
                let problem = format!(
                    "no Compose file found (looked for {}): specify one with -c",
                    DEFAULT_FILES.join(", ")
                );
                return Err(file_error(&here, problem));
            }
        },
        files => files.to_vec(),
    };
    let first = files.first().map(|file| here.join(file)).unwrap_or_default();
    let dir = if files.first().is_some_and(|file| file == Path::new("-")) {
        here
    } else {
        first.parent().map(Path::to_path_buf).unwrap_or(here)
    };
    let mut loader = Loader {
        variables: Variables::new(sources.environment.clone()),
        budget: Budget::default(),
        host: Host::Local,
    };
    let usual = dir.join(".env");
    if sources.env_files.is_empty() && usual.exists() {
        loader.read_variables(&usual)?;
    }
    for file in &sources.env_files {
        loader.read_variables(file)?;
    }
    let root = loader.read_all(&files, &dir, 0)?;
    loader.finish(root)
}

/// Loads a stack file that someone else wrote. It can use no file and no variable of this machine,
/// and has lower limits on size and time.
pub fn load_untrusted(text: &str) -> Result<LoadedProject> {
    let path = Path::new(untrusted::FILE_NAME);
    untrusted::check_size(text).map_err(|problem| file_error(path, problem))?;
    let mut loader = Loader { variables: Variables::none(), budget: untrusted::budget(), host: Host::Denied };
    let root = loader.parse(text, path, Path::new(""), 0)?;
    loader.finish(root)
}

fn check_service_count(root: &Node) -> Result<()> {
    match root.get("services") {
        Some(node @ Node { data: Data::Map(services), .. }) if services.len() > SERVICES_MAX => {
            Err(At::new("services", node)
                .error(format!("too many services: expected at most {SERVICES_MAX}")))
        }
        _ => Ok(()),
    }
}

fn file_error(path: &Path, problem: impl ToString) -> ComposeError {
    let location = SourcePosition { file: path.to_string_lossy().into(), line: 0 };
    ComposeError { location, path: String::new(), problem: problem.to_string() }
}

struct Loader {
    variables: Variables,
    budget: Budget,
    host: Host,
}

impl Loader {
    fn finish(self, mut root: Node) -> Result<LoadedProject> {
        sweep(&mut root);
        check_service_count(&root)?;
        Ok(LoadedProject { root, variables: self.variables, budget: self.budget, host: self.host })
    }

    fn read_variables(&mut self, path: &Path) -> Result<()> {
        let text = self.host.read_text(path, &mut self.budget).map_err(|error| file_error(path, error))?;
        read_file(&text, &mut self.variables, &mut self.budget).map(drop).map_err(|(line, problem)| {
            let location = SourcePosition { line, ..file_error(path, "").location };
            ComposeError { location, path: String::new(), problem }
        })
    }

    fn read_all(&mut self, files: &[PathBuf], dir: &Path, depth: usize) -> Result<Node> {
        let mut all: Option<Node> = None;
        for file in files {
            let root = self.read(file, dir, depth)?;
            all = Some(match all {
                Some(base) => merge(base, root, &[]),
                None => root,
            });
        }
        Ok(all.unwrap_or_else(|| Node::new(&file_error(dir, "").location, Data::Map(Vec::new()))))
    }

    fn read(&mut self, path: &Path, dir: &Path, depth: usize) -> Result<Node> {
        if depth > DEPTH_MAX {
            return Err(file_error(path, "include or extends is circular or nested too deeply"));
        }
        let text = self.host.read_text(path, &mut self.budget).map_err(|error| file_error(path, error))?;
        self.parse(&text, path, dir, depth)
    }

    /// Parses a Compose file and resolves its `include` and `extends` keys.
    fn parse(&mut self, text: &str, path: &Path, dir: &Path, depth: usize) -> Result<Node> {
        let name: Arc<str> =
            if path == Path::new("-") { "stdin".into() } else { path.to_string_lossy().into() };
        let mut root = parse(&name, text, &mut self.budget, &mut self.variables.warnings)?;
        if !matches!(root.data, Data::Map(_)) {
            let problem = "expected a map with top-level keys such as services".to_owned();
            return Err(ComposeError { location: root.location, path: String::new(), problem });
        }
        check_service_count(&root)?;
        interpolate(&mut root, &mut self.variables, &mut self.budget)?;
        canonical(&mut root, &|path| self.host.absolute(path, dir));
        if self.host == Host::Denied {
            untrusted::check(&root)?;
        }
        self.extend_all(&mut root, path, dir, depth)?;
        match remove(&mut root, "include") {
            Some(include) => Ok(merge(self.include(&include, dir, depth)?, root, &[])),
            None => Ok(root),
        }
    }

    fn include(&mut self, include: &Node, dir: &Path, depth: usize) -> Result<Node> {
        let mut all = Node::new(&include.location, Data::Map(Vec::new()));
        for one in At::new("include", include).items()? {
            let (files, below, env_files) = if one.node.as_text().is_some() {
                (vec![one.text()?.to_owned()], None, Vec::new())
            } else {
                let mut fields = one.fields()?;
                let texts = |at: Option<At<'_>>| at.map_or_else(|| Ok(Vec::new()), |at| at.texts());
                let files = texts(fields.take("path"))?;
                let below =
                    fields.take("project_directory").map(|at| at.text().map(str::to_owned)).transpose()?;
                let env_files = texts(fields.take("env_file"))?;
                fields.finish()?;
                (files, below, env_files)
            };
            let files: Vec<PathBuf> = files.iter().map(|file| self.host.absolute(file, dir).into()).collect();
            let first = files.first().ok_or_else(|| one.error("no file specified: path is required"))?;
            let below = match below {
                Some(below) => self.host.absolute(&below, dir).into(),
                None => first.parent().map(Path::to_path_buf).unwrap_or_default(),
            };
            for file in env_files {
                self.read_variables(Path::new(&self.host.absolute(&file, dir)))?;
            }
            all = merge(all, self.read_all(&files, &below, depth + 1)?, &[]);
        }
        Ok(all)
    }

    fn extend_all(&mut self, root: &mut Node, path: &Path, dir: &Path, depth: usize) -> Result<()> {
        let before = root.clone();
        let Data::Map(entries) = &mut root.data else { return Ok(()) };
        let Some(services) = entries.iter_mut().find(|entry| entry.key == "services") else { return Ok(()) };
        let Data::Map(services) = &mut services.value.data else { return Ok(()) };
        for service in services {
            self.extend(&mut service.value, &service.key, &before, path, dir, depth)?;
        }
        Ok(())
    }

    /// Merges a service with the base service named by its `extends` key.
    fn extend(
        &mut self,
        service: &mut Node,
        name: &str,
        root: &Node,
        path: &Path,
        dir: &Path,
        depth: usize,
    ) -> Result<()> {
        let Some(extends) = remove(service, "extends") else { return Ok(()) };
        let at = At::new(format!("services.{name}.extends"), &extends);
        if depth > DEPTH_MAX {
            return Err(at.error("extends is circular or nested too deeply"));
        }
        let (file, wanted) = if extends.as_text().is_some() {
            (None, at.text()?.to_owned())
        } else {
            let mut fields = at.fields()?;
            let file = fields.take("file").map(|at| at.text().map(PathBuf::from)).transpose()?;
            let wanted = fields.take("service").ok_or_else(|| at.error("service is missing"))?;
            let wanted = wanted.text()?.to_owned();
            fields.finish()?;
            (file, wanted)
        };
        let other = match file.filter(|file| file != path) {
            Some(file) => Some(self.read(&file, file.parent().unwrap_or(dir), depth + 1)?),
            None => None,
        };
        let root = other.as_ref().unwrap_or(root);
        let mut base = root
            .get("services")
            .and_then(|services| services.get(&wanted))
            .cloned()
            .ok_or_else(|| at.error(format!("cannot extend service {wanted:?}: it is not defined")))?;
        self.budget.spend(base.bytes()).map_err(|problem| at.error(problem))?;
        self.extend(&mut base, &wanted, root, path, dir, depth + 1)?;
        let own = std::mem::replace(service, Node::new(&extends.location, Data::Null));
        *service = merge(base, own, &["services", name]);
        Ok(())
    }
}

fn remove(node: &mut Node, key: &str) -> Option<Node> {
    let Data::Map(entries) = &mut node.data else { return None };
    let at = entries.iter().position(|entry| entry.key == key)?;
    Some(entries.remove(at).value)
}
