//! Loads a project's Compose files, along with `.env` and the files that they include or extend.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use shoal_api_types::v1::InputFiles;
use shoal_model::variables::{DEFAULT_FILE, PROJECT, Variables as StoredVariables};

use super::budget::Budget;
use super::canonical::{canonical, complete_included, interpolate};
use super::consent;
use super::dialect::Dialect;
use super::discover::{self, NAME_VARIABLE};
use super::error::{ComposeError, Result, SourcePosition};
use super::fields::At;
use super::host::{Host, Recording, clean, working_directory};
use super::merge::{merge, sweep};
use super::precedence::{self, VariableFile};
use super::recovery::recover;
use super::resolve::{Resolver, relative};
use super::selection::{Choice, Chooser, ENV_FILE_FLAG, Selection};
use super::stored::{Findings, Stored};
use super::tree::{Data, Node, documents, parse};
use super::untrusted;
use super::variables::{Variables, read_file};

/// Maximum nesting depth of `include` and `extends`.
const DEPTH_MAX: usize = 16;
/// Maximum number of services in a stack.
const SERVICES_MAX: usize = 1_000;

/// Input files and variables of a project.
#[derive(Debug, Default)]
pub struct Sources {
    /// Compose files, where later ones override earlier ones and `-` is stdin. If empty, the
    /// default names are tried in the current directory.
    pub files: Vec<PathBuf>,
    /// Variable files. If empty, `.env` is used if it exists. An empty path selects no file.
    pub env_files: Vec<PathBuf>,
    /// Process environment, which takes precedence over variable files.
    pub environment: BTreeMap<String, String>,
    pub dialect: Dialect,
    /// The name that the user chose instead of the project's own.
    pub name: Option<String>,
    pub host: Host,
    /// Whether `FILE.preview` replaces a file with variables or a secret.
    pub is_preview: bool,
    /// The stack's variables. Without them, the project is read as Compose reads it.
    pub stored: Option<Stored>,
}

/// The names of a project.
#[derive(Debug, Clone)]
pub struct Identity {
    /// The name to deploy it under.
    pub name: Option<String>,
    /// The name that it has if the user chooses none.
    pub own_name: Option<String>,
    pub directory: PathBuf,
}

/// A merged project tree with its variables and memory budget.
#[derive(Debug)]
pub struct LoadedProject {
    pub(crate) root: Node,
    pub(crate) variables: Variables,
    pub(crate) budget: Budget,
    pub(crate) host: Host,
    pub(crate) dialect: Dialect,
    pub(crate) directory: PathBuf,
    /// The errors after which loading has continued. The conversion reports them with its own.
    pub(crate) errors: Vec<ComposeError>,
    files: Vec<PathBuf>,
    choices: Vec<Choice>,
    compose_files: Vec<String>,
    name: Option<String>,
    own_name: Option<String>,
}

impl LoadedProject {
    /// Returns the name to deploy the project under.
    pub fn name(&self) -> Option<String> {
        self.name.clone().or_else(|| self.own_name())
    }

    /// Returns the name that the project has if the user chooses none.
    pub fn own_name(&self) -> Option<String> {
        self.own_name.clone().or_else(|| self.root.get("name")?.as_text().map(str::to_owned))
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the Compose files and variable files that were read.
    pub fn files(&self) -> &[PathBuf] {
        &self.files
    }

    /// Returns the files and profiles that are in effect, given the requested profiles.
    pub fn selection(&self, profiles: &BTreeSet<String>) -> Selection {
        let active = discover::active_profiles(profiles, &self.variables);

        let mut choices = self.choices.clone();
        choices.push(Choice {
            flag: "profile",
            values: active.into_iter().filter(|name| !name.is_empty()).collect(),
            chooser: Chooser::of("COMPOSE_PROFILES", !profiles.is_empty(), &self.variables),
        });
        Selection(choices)
    }

    /// Returns what the project has used so far. That is complete after its conversion.
    pub fn findings(&self) -> Findings {
        self.variables.ledger.findings()
    }

    /// Returns everything that loads the project again, apart from the stack's variables.
    pub fn input_files(&self, profiles: &BTreeSet<String>) -> InputFiles {
        let Findings { variable_files, texts, mut shell, .. } = self.findings();

        // Another user or a manager may render the files again, and must get the same paths.
        if let Some(home) = self.host.home().filter(|_| texts.values().any(|text| text.contains('~'))) {
            shell.entry(super::host::HOME.to_owned()).or_insert_with(|| home.to_string_lossy().into_owned());
        }

        InputFiles {
            directory: self.directory.to_string_lossy().into_owned(),
            compose_files: self.compose_files.clone(),
            variable_files,
            profiles: discover::active_profiles(profiles, &self.variables),
            texts,
            environment: shell,
        }
    }

    /// Returns whether the project's `.env` supplies variables, or is the `env_file` of a service.
    pub fn reads_default_env_file(&self) -> bool {
        let Some(default) = discover::default_env_file(&self.directory, &self.host, false) else {
            return false;
        };
        let is_default = |path: &Path| self.directory.join(path) == default;
        let names_default = |file: &Node| {
            file.get("path").unwrap_or(file).as_text().is_some_and(|path| is_default(Path::new(path)))
        };
        let has_default = |service: &Node| match service.get("env_file").map(|node| &node.data) {
            Some(Data::List(files)) => files.iter().any(names_default),
            _ => false,
        };

        let in_service = match self.root.get("services").map(|node| &node.data) {
            Some(Data::Map(entries)) => entries.iter().any(|entry| has_default(&entry.value)),
            _ => false,
        };
        in_service || self.files.iter().any(|file| is_default(file.as_path()))
    }

    /// Returns the variables that were replaced by an empty string, because they are not set.
    pub fn unset_variables(&self) -> &BTreeSet<String> {
        &self.variables.unset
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
    load_in(&working_directory(&sources.environment), sources)
}

/// Returns whether the current directory belongs to a Compose project, which may be invalid.
pub fn is_in_project(environment: BTreeMap<String, String>) -> bool {
    let here = working_directory(&environment);
    discover::compose_files(&here, &Host::Local, &Variables::new(environment, Dialect::Compose)).is_ok()
}

/// Finds a project's names. It needs no variable of the stack, and no key for its encrypted files.
pub fn identify(sources: &Sources) -> Result<Identity> {
    let mut loader = Loader::of(sources);
    loader.variables.is_lenient = true;

    loader.identify(&working_directory(&sources.environment), sources).map(|(identity, _)| identity)
}

/// Loads the project of a release again, with other variables. It reads nothing of this machine.
pub fn load_recorded(
    files: &InputFiles,
    recording: &Recording,
    stack: &str,
    variables: StoredVariables,
) -> Result<LoadedProject> {
    let directory = &recording.directory;
    let path = |name: &String| clean(&directory.join(name));
    let host = Host::Recorded(recording.clone());

    let recorded = host.clone();
    let sources = Sources {
        files: files.compose_files.iter().map(path).collect(),
        env_files: files.variable_files.iter().map(path).chain([PathBuf::new()]).collect(),
        environment: files.environment.clone(),
        dialect: Dialect::Compose,
        name: Some(stack.to_owned()),
        host,
        is_preview: false,
        stored: Some(Stored {
            variables,
            prefers_local: false,
            is_tracked: Arc::new(move |it| recorded.has_file(it)),
        }),
    };
    load_in(directory, &sources)
}

/// Implements [`load`] for the current directory `here`.
pub(super) fn load_in(here: &Path, sources: &Sources) -> Result<LoadedProject> {
    let mut loader = Loader::of(sources);
    let (Identity { name, own_name, directory }, files) = loader.identify(here, sources)?;

    // The variable files were only read to find the project. Its values depend on the stack too.
    if sources.stored.is_some() {
        let variables = &mut loader.variables;
        variables.is_lenient = false;
        variables.values.clear();
        variables.unset.clear();
        variables.warnings.clear();

        let paths = std::mem::take(&mut loader.variable_files);
        loader.define_variables(PROJECT, &paths)?;
    }

    let ledger = &mut loader.variables.ledger;
    let mut compose_files = Vec::from_iter(files.iter().map(|file| ledger.name_of(&here.join(&file.path))));
    compose_files.dedup();
    for (path, text) in std::mem::take(&mut loader.first_texts) {
        ledger.record_text(&here.join(path), &text);
    }

    let root = loader.parse_all(&files, &directory, 0)?;
    Ok(LoadedProject { name, own_name, compose_files, ..loader.finish(root)? })
}

/// Loads a stack file that someone else wrote. It can use no file and no variable of this machine,
/// and has lower limits on size and time.
pub fn load_untrusted(text: &str) -> Result<LoadedProject> {
    let path = Path::new(untrusted::FILE_NAME);
    untrusted::check_size(text).map_err(|problem| file_error(path, problem))?;
    let mut loader = Loader::new(Variables::none(), untrusted::budget(), Host::Denied);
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

fn line_error(path: &Path, line: usize, problem: String) -> ComposeError {
    let location = SourcePosition { line, ..file_error(path, "").location };
    ComposeError { location, path: String::new(), problem }
}

struct Loader {
    variables: Variables,
    budget: Budget,
    host: Host,
    dialect: Dialect,
    /// The project directory.
    directory: PathBuf,
    /// The files that were read.
    files: Vec<PathBuf>,
    /// The project's own variable files, of which later ones take precedence.
    variable_files: Vec<PathBuf>,
    has_default_variables: bool,
    /// The project's own Compose files, whose paths can be relative to the current directory.
    first_texts: Vec<(PathBuf, String)>,
    choices: Vec<Choice>,
    errors: Vec<ComposeError>,
}

struct File {
    path: PathBuf,
    text: String,
}

impl Loader {
    fn new(variables: Variables, budget: Budget, host: Host) -> Self {
        Self {
            variables,
            budget,
            host,
            dialect: Dialect::Stack,
            directory: PathBuf::new(),
            files: Vec::new(),
            errors: Vec::new(),
            variable_files: Vec::new(),
            has_default_variables: false,
            first_texts: Vec::new(),
            choices: Vec::new(),
        }
    }

    fn of(sources: &Sources) -> Self {
        let mut variables = Variables::new(sources.environment.clone(), sources.dialect);
        variables.is_preview = sources.is_preview;
        variables.is_lenient = sources.stored.is_some();
        variables.ledger.stored.clone_from(&sources.stored);

        let deadline =
            if let Host::Recorded(recording) = &sources.host { recording.deadline() } else { None };
        let budget = deadline.map(untrusted::budget_until).unwrap_or_default();
        Self { dialect: sources.dialect, ..Self::new(variables, budget, sources.host.clone()) }
    }

    /// Finds the project, and returns its Compose files.
    fn identify(&mut self, here: &Path, sources: &Sources) -> Result<(Identity, Vec<File>)> {
        let mut files = Vec::new();
        for path in self.locate(here, sources)? {
            let text = self.read_text(&path)?;
            files.extend(self.documents(&path, &text)?);
            self.first_texts.push((path, text));
        }

        let (mut name, mut own_name) = (sources.name.clone(), None);
        if sources.dialect.is_compose() {
            own_name = self.own_name(&files)?;
            name = name.or_else(|| self.variables.non_empty(NAME_VARIABLE).map(str::to_owned));
            name = name.or_else(|| own_name.clone());
            if let Some(name) = &name {
                self.variables.fix(NAME_VARIABLE, name);
            }
        }
        Ok((Identity { name, own_name, directory: self.directory.clone() }, files))
    }

    fn recover<T>(&mut self, result: Result<T>) -> Result<Option<T>> {
        recover(result, &mut self.errors, self.dialect, &mut self.budget)
    }

    fn finish(self, mut root: Node) -> Result<LoadedProject> {
        sweep(&mut root);
        check_service_count(&root)?;
        let Self { variables, budget, host, dialect, directory, files, choices, errors, .. } = self;
        Ok(LoadedProject {
            root,
            variables,
            budget,
            host,
            dialect,
            directory,
            errors,
            files,
            choices,
            compose_files: Vec::new(),
            name: None,
            own_name: None,
        })
    }

    /// Sets the project directory, reads the variable files and returns the Compose files.
    fn locate(&mut self, here: &Path, sources: &Sources) -> Result<Vec<PathBuf>> {
        let is_compose = self.dialect.is_compose();
        let selected = match &sources.env_files[..] {
            [] => discover::selected_env_files(&self.variables).filter(|_| is_compose),
            files => Some(files.iter().filter(|it| !it.as_os_str().is_empty()).cloned().collect()),
        };
        let default_in = |dir: &Path| {
            discover::default_env_file(dir, &sources.host, sources.is_preview).filter(|_| selected.is_none())
        };

        // The current directory's `.env` can set `COMPOSE_FILE`.
        let nearest = default_in(here).filter(|_| is_compose && sources.files.is_empty());
        selected.iter().flatten().chain(&nearest).try_for_each(|file| self.read_own_variables(here, file))?;

        let files = match &sources.files[..] {
            [] if is_compose => discover::compose_files(here, &sources.host, &self.variables),
            [] => discover::stack_files(here),
            files => Ok(files.to_vec()),
        };
        let files = files.map_err(|problem| file_error(here, problem))?;
        let first = files.first().map(|file| here.join(file)).unwrap_or_default();
        self.directory = clean(first.parent().unwrap_or(here));
        self.variables.ledger.directory.clone_from(&self.directory);

        // The nearest file takes precedence, so it is read last.
        if let Some(own) = default_in(&self.directory).filter(|own| Some(own) != nearest.as_ref()) {
            std::iter::once(&own).chain(&nearest).try_for_each(|file| self.read_own_variables(here, file))?;
        }

        let in_project = |paths: &[PathBuf]| {
            Vec::from_iter(paths.iter().map(|path| relative(&clean(&here.join(path)), &self.directory)))
        };
        // The stack stores the values of the others.
        let ledger = &self.variables.ledger;
        let tracked =
            Vec::from_iter(self.files.iter().filter(|it| ledger.is_tracked(&here.join(it))).cloned());

        // Only variable files have been read so far.
        self.choices = vec![
            Choice {
                flag: "file",
                values: in_project(&files),
                chooser: Chooser::of("COMPOSE_FILE", !sources.files.is_empty(), &self.variables),
            },
            Choice {
                flag: ENV_FILE_FLAG,
                values: in_project(&tracked),
                chooser: if selected.is_some() { Chooser::User } else { Chooser::Project },
            },
        ];
        self.has_default_variables = selected.is_none();
        Ok(files)
    }

    /// Finds the project's name before the files are interpolated, because they can refer to it.
    fn own_name(&mut self, files: &[File]) -> Result<Option<String>> {
        if let Some(name) = self.variables.in_files(NAME_VARIABLE).filter(|name| !name.is_empty()) {
            return Ok(Some(name.to_owned()));
        }

        for File { path, text } in files.iter().rev() {
            let mut root = parse(
                &self.shown(path),
                text,
                &mut self.budget.clone(),
                &mut BTreeSet::new(),
                &mut Vec::new(),
            )?;
            let Some(mut name) = root.remove("name") else { continue };
            interpolate(&mut name, &mut self.variables, &mut self.budget, &mut Vec::new())
                .pop()
                .map_or(Ok(()), Err)?;
            if let Some(name) = name.as_text().and_then(discover::normalize_name) {
                return Ok(Some(name));
            }
        }
        Ok(self.directory.file_name().and_then(|name| discover::normalize_name(&name.to_string_lossy())))
    }

    /// Returns a file's name in messages.
    fn shown(&self, path: &Path) -> Arc<str> {
        if path == Path::new("-") {
            return "stdin".into();
        }
        let short = path.strip_prefix(&self.directory).ok().filter(|_| self.dialect.is_compose());
        short.unwrap_or(path).to_string_lossy().into()
    }

    fn read_text(&mut self, path: &Path) -> Result<String> {
        if !self.files.iter().any(|known| known == path) {
            self.files.push(path.to_owned());
        }
        self.host.read_text(path, &mut self.budget).map_err(|error| file_error(path, error))
    }

    /// Reads a Compose file that another one names.
    fn read_code(&mut self, path: &Path) -> Result<String> {
        let text = self.read_text(path)?;
        self.variables.ledger.record_text(path, &text);
        Ok(text)
    }

    fn read_texts(&mut self, paths: &[PathBuf]) -> Result<Vec<File>> {
        let mut files = Vec::new();
        for path in paths {
            let text = self.read_code(path)?;
            files.extend(self.documents(path, &text)?);
        }
        Ok(files)
    }

    /// In the Compose dialect, each YAML document counts as a file.
    fn documents(&mut self, path: &Path, text: &str) -> Result<Vec<File>> {
        let texts = match self.dialect {
            Dialect::Stack => vec![text.to_owned()],
            Dialect::Compose => documents(text, &mut self.budget).map_err(|it| file_error(path, it))?,
        };
        Ok(texts.into_iter().map(|text| File { path: path.to_owned(), text }).collect())
    }

    fn read_own_variables(&mut self, here: &Path, path: &Path) -> Result<()> {
        let absolute = here.join(path);
        self.variable_files.retain(|known| *known != absolute);
        self.variable_files.push(absolute.clone());

        let before = self.variables.values.clone();
        let read = self.read_variables(path);

        if !self.variables.ledger.is_tracked(&absolute) {
            let Variables { values, ledger, .. } = &mut self.variables;
            ledger
                .untracked
                .extend(values.clone().into_iter().filter(|(name, it)| before.get(name) != Some(it)));
        }
        // The file is read again, if it matters.
        read.or_else(|error| {
            if self.variables.is_lenient && self.host.has_file(&absolute) { Ok(()) } else { Err(error) }
        })
    }

    fn read_variables(&mut self, path: &Path) -> Result<()> {
        let path = &discover::credentials_file(path, &self.host, &mut self.variables);
        let text = self.read_text(path)?;
        let read = read_file(&text, &mut self.variables, &mut self.budget);
        read.map(drop).map_err(|(line, problem)| line_error(path, line, problem))
    }

    /// Defines the variables of some files, and those that the stack stores for them as `set`.
    fn define_variables(&mut self, set: &str, paths: &[PathBuf]) -> Result<()> {
        let Some(stored) = self.variables.ledger.stored.clone() else {
            return paths.iter().try_for_each(|path| self.read_variables(path));
        };

        let mut files = Vec::new();
        for written in paths {
            let path = discover::credentials_file(written, &self.host, &mut self.variables);
            let is_tracked = (stored.is_tracked)(&path);
            let text = match self.read_text(&path) {
                Err(_) if !is_tracked && !stored.reads_files() => continue,
                Err(_) if !self.host.has_file(&path) && stored.variables.sets.contains_key(set) => continue,
                text => text?,
            };

            let ledger = &mut self.variables.ledger;
            let name = ledger.name_of(&path);
            if !is_tracked {
                let is_shared = (set != PROJECT || self.has_default_variables) && !name.contains("preview");
                ledger.findings.shared_sets.extend(is_shared.then(|| set.to_owned()));
                ledger.findings.untracked_files.insert(name);
            } else {
                ledger.findings.variable_files.extend((set == PROJECT).then(|| name.clone()));
                ledger.code.insert(name, Vec::new());
            }
            files.push(VariableFile { path, text, is_tracked });
        }

        precedence::define(&mut self.variables, &stored, set, &files, &mut self.budget)
            .map_err(|(position, line, problem)| line_error(&files[position].path, line, problem))
    }

    fn parse_all(&mut self, files: &[File], dir: &Path, depth: usize) -> Result<Node> {
        let mut all: Option<Node> = None;
        for file in files {
            let root = self.parse(&file.text, &file.path, dir, depth)?;
            all = Some(match all {
                Some(base) => merge(base, root, &[], self.dialect),
                None => root,
            });
        }
        Ok(all.unwrap_or_else(|| Node::new(&file_error(dir, "").location, Data::Map(Vec::new()))))
    }

    /// Parses a Compose file and resolves its `include` and `extends` keys.
    fn parse(&mut self, text: &str, path: &Path, dir: &Path, depth: usize) -> Result<Node> {
        if depth > DEPTH_MAX {
            return Err(file_error(path, "include or extends is circular or nested too deeply"));
        }
        let mut root = self.parse_alone(text, path, dir)?;
        self.extend_all(&mut root, path, dir, depth)?;
        match root.remove("include") {
            Some(include) => Ok(merge(self.include(&include, dir, depth)?, root, &[], self.dialect)),
            None => Ok(root),
        }
    }

    /// Parses and normalizes a file, without the files that it refers to.
    fn parse_alone(&mut self, text: &str, path: &Path, dir: &Path) -> Result<Node> {
        let name = self.shown(path);
        let mut errors = Vec::new();
        let mut root = parse(&name, text, &mut self.budget, &mut self.variables.warnings, &mut errors)?;
        if !matches!(root.data, Data::Map(_)) {
            let problem = "expected a map with top-level keys such as services".to_owned();
            return Err(ComposeError { location: root.location, path: String::new(), problem });
        }
        check_service_count(&root)?;

        let mut foreign = Vec::new();
        errors.extend(interpolate(&mut root, &mut self.variables, &mut self.budget, &mut foreign));
        for error in errors {
            self.recover::<()>(Err(error))?;
        }

        // Loading must not continue, because that would read the files.
        let resolver = Resolver { host: &self.host, dialect: self.dialect, dir, project: &self.directory };
        if let Some(error) =
            foreign.iter().find_map(|it| consent::check(it, &resolver, &self.variables.ledger))
        {
            return Err(error);
        }

        canonical(&mut root, &resolver);
        if let Host::Denied = self.host {
            untrusted::check(&root)?;
        }
        Ok(root)
    }

    fn include(&mut self, include: &Node, dir: &Path, depth: usize) -> Result<Node> {
        let mut all = Node::new(&include.location, Data::Map(Vec::new()));
        for one in self.recover(At::new("include", include).items())?.unwrap_or_default() {
            let included = self.include_one(&one, dir, depth).map_err(|error| self.with_line(error, &one));
            if let Some(included) = self.recover(included)? {
                all = merge(all, included, &[], self.dialect);
            }
        }
        Ok(all)
    }

    /// Attributes an error about a whole file to the key that names the file.
    fn with_line(&self, error: ComposeError, at: &At<'_>) -> ComposeError {
        if error.location.line == 0 && self.dialect.is_compose() { at.error(error) } else { error }
    }

    fn include_one(&mut self, one: &At<'_>, dir: &Path, depth: usize) -> Result<Node> {
        let (files, below, env_files) = if one.node.as_text().is_some() {
            (vec![one.text()?.to_owned()], None, Vec::new())
        } else {
            let mut fields = one.fields()?;
            let files = fields.texts("path")?;
            let below = fields.text("project_directory")?;
            let env_files = fields.texts("env_file")?;
            fields.finish()?;
            (files, below, env_files)
        };
        let files: Vec<PathBuf> = files.iter().map(|file| self.host.absolute(file, dir).into()).collect();
        let first = files.first().ok_or_else(|| one.error("no file specified: path is required"))?;
        let below: PathBuf = match below {
            Some(below) => self.host.absolute(&below, dir).into(),
            None => first.parent().map(Path::to_path_buf).unwrap_or_default(),
        };
        let env_files = env_files.iter().map(|file| self.host.absolute(file, dir).into()).collect();
        self.read_included(&files, env_files, &below, depth + 1)
    }

    /// Reads an included project. In the Compose dialect, it has its own `.env` and keeps its
    /// variables to itself.
    fn read_included(
        &mut self,
        paths: &[PathBuf],
        mut env_files: Vec<PathBuf>,
        dir: &Path,
        depth: usize,
    ) -> Result<Node> {
        let scope = self.dialect.is_compose().then(|| self.variables.enter(&mut self.budget));
        let scope = scope.transpose().map_err(|problem| file_error(dir, problem))?;
        let set = self
            .variables
            .ledger
            .name_of(&env_files.last().cloned().unwrap_or_else(|| dir.join(DEFAULT_FILE)));
        if scope.is_some() && env_files.is_empty() {
            env_files.extend(discover::default_env_file(dir, &self.host, self.variables.is_preview));
        }

        let read = self.define_variables(&set, &env_files);
        let files = read.and_then(|()| self.read_texts(paths));
        let mut root = files.and_then(|files| self.parse_all(&files, dir, depth));
        if let Some(scope) = scope {
            if let Ok(root) = &mut root {
                complete_included(root, &dir.to_string_lossy(), &mut self.variables);
                root.remove("name");
            }
            self.variables.leave(scope);
        }
        root
    }

    fn extend_all(&mut self, root: &mut Node, path: &Path, dir: &Path, depth: usize) -> Result<()> {
        let before = root.clone();
        let Data::Map(entries) = &mut root.data else { return Ok(()) };
        let Some(services) = entries.iter_mut().find(|entry| entry.key == "services") else { return Ok(()) };
        let Data::Map(services) = &mut services.value.data else { return Ok(()) };
        for service in services {
            let extended = self.extend(&mut service.value, &service.key, &before, path, dir, depth);
            self.recover(extended)?;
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
        let Some(extends) = service.remove("extends") else { return Ok(()) };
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
        self.variables.ledger.has_extended = true;

        let file = file.filter(|file| file != path);
        let (path, dir) = file.as_deref().map_or((path, dir), |file| (file, file.parent().unwrap_or(dir)));
        let text = file.as_deref().map(|file| self.read_code(file)).transpose();
        let text = text.map_err(|error| self.with_line(error, &at))?;
        let other = text.map(|text| self.parse_alone(&text, path, dir)).transpose()?;
        let root = other.as_ref().unwrap_or(root);
        let mut base = root
            .get("services")
            .and_then(|services| services.get(&wanted))
            .cloned()
            .ok_or_else(|| at.error(format!("cannot extend service {wanted:?}: it is not defined")))?;
        self.budget.spend(base.bytes()).map_err(|problem| at.error(problem))?;
        self.extend(&mut base, &wanted, root, path, dir, depth + 1)?;
        let own = std::mem::replace(service, Node::new(&extends.location, Data::Null));
        *service = merge(base, own, &["services", name], self.dialect);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compose::project::{ContentSource, project};
    use crate::compose::testing::directory;

    #[test]
    fn omitted_flags_are_rejected_until_the_defaults_are_named() {
        let text = "services: {web: {image: web}}";
        let dir = directory(&[("compose.yaml", text), ("qa.yaml", text), (".env", ""), ("qa.env", "")]);
        let select = |file: Option<&str>, env_file: Option<&str>, profile: Option<&str>| {
            let [files, env_files] =
                [file, env_file].map(|name| Vec::from_iter(name.map(|it| dir.path().join(it))));
            let sources = Sources { files, env_files, dialect: Dialect::Compose, ..Sources::default() };
            load_in(dir.path(), &sources).unwrap().selection(&BTreeSet::from_iter(profile.map(str::to_owned)))
        };
        let plain = select(None, None, None);

        let staging =
            select(Some("qa.yaml"), Some("qa.env"), Some("mail")).record(&BTreeMap::new(), true).unwrap();
        let error = plain.record(&staging, true).unwrap_err().to_string();
        assert!(error.contains("with `--file qa.yaml --env-file qa.env --profile mail`"), "{error}");
        assert!(error.contains("pass `--file compose.yaml --env-file .env --profile=`"), "{error}");

        let defaults = select(Some("compose.yaml"), Some(".env"), Some("")).record(&staging, true).unwrap();
        assert!(plain.record(&defaults, true).unwrap().is_empty());
    }

    #[test]
    fn default_env_file_is_read_unless_both_the_flag_and_the_service_name_another() {
        for (flag, key, expected) in
            [(None, "qa.env", true), (Some("qa.env"), ".env", true), (Some("qa.env"), "qa.env", false)]
        {
            let text = format!("services:\n  web:\n    image: web\n    env_file: {key}\n");
            let dir = directory(&[("compose.yaml", text.as_str()), (".env", "A=1"), ("qa.env", "A=2")]);
            let env_files = Vec::from_iter(flag.map(|name| dir.path().join(name)));
            let sources = Sources { env_files, dialect: Dialect::Compose, ..Sources::default() };

            let loaded = load_in(dir.path(), &sources).unwrap();
            assert_eq!(loaded.reads_default_env_file(), expected, "{flag:?}, {key}");
        }
    }

    #[test]
    fn preview_reads_its_own_credentials_and_warns_of_shared_ones() {
        let text = "services: {web: {image: '${A}', env_file: [own, shared], secrets: [key]}}
secrets: {key: {file: own}}";
        let dir = directory(&[
            ("compose.yaml", text),
            (".env.preview", "A=test"),
            ("own", "B=production"),
            ("own.preview", "B=test"),
            ("shared", "C=1"),
        ]);
        let sources = Sources { is_preview: true, dialect: Dialect::Compose, ..Sources::default() };

        let mut loaded = load_in(dir.path(), &sources).unwrap();
        let project = project(&mut loaded, "a", &BTreeSet::new()).unwrap();

        assert!(project.services[0].image().starts_with("test"));
        assert!(project.services[0].spec.env().contains(&"B=test".to_owned()));
        assert_eq!(project.contents[0].source, ContentSource::File(dir.path().join("own.preview")));
        assert!(matches!(&loaded.warnings()[..], [only] if only.contains("shared.preview")));
    }
}
