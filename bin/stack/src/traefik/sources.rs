//! Finds Traefik's static and dynamic options.

use std::collections::BTreeMap;

use super::options::{Options, SyntaxError};
use super::plan::{Input, Plan};

const EXTENSIONS: [&str; 3] = [".toml", ".yaml", ".yml"];
/// The sections that `TRAEFIK_*` variables can set. Other variables belong to scripts or templates.
const SECTIONS: [&str; 5] = ["accesslog", "certificatesresolvers", "entrypoints", "hub", "providers"];

/// Returns whether Traefik reads a file in the directory of its file provider.
pub fn is_configuration(path: &str) -> bool {
    EXTENSIONS.iter().any(|extension| path.to_ascii_lowercase().ends_with(extension))
}

/// Returns the options of the file, or else of the arguments, or else of the variables. Traefik
/// never combines them.
pub(super) fn static_options(input: &Input<'_>, plan: &mut Plan) -> Options {
    let mut arguments = Options::of_arguments(&input.traefik.arguments()).unwrap_or_else(|error| {
        plan.refuse(
            "command",
            format!("{error}; supply them with --traefik-file /etc/traefik/traefik.yml=FILE"),
        );
        Options::default()
    });
    let file = static_file(input, arguments.take("configfile"), plan).unwrap_or_default();

    let mut sources = [file, arguments, variables(input)].into_iter().filter(|it| !it.values.is_empty());
    let options = sources.next().unwrap_or_default();
    for (key, value) in sources.flat_map(|unused| unused.values) {
        let restricts = [".constraints", ".middlewares", ".tls.options"].iter().any(|end| key.ends_with(end));
        if restricts && options.values.get(&key) != Some(&value) {
            let cause = "Traefik reads only the first of its file, its arguments and its variables";
            plan.refuse(&key, format!("{value} has no effect, because {cause}: move it there"));
        }
    }
    options
}

fn variables(input: &Input<'_>) -> Options {
    let mut options = Options::default();
    for (name, value) in input.traefik.variables() {
        let key = name.strip_prefix("TRAEFIK_").unwrap_or_default().to_ascii_lowercase().replace('_', ".");
        if SECTIONS.iter().any(|section| key.starts_with(section)) {
            options.values.insert(key, value.to_owned());
        }
    }
    options
}

fn static_file(input: &Input<'_>, named: Option<String>, plan: &mut Plan) -> Option<Options> {
    let variables = input.traefik.variables();
    let home = format!("{}/.config", variables.get("HOME").copied().unwrap_or("/root"));
    let directories =
        ["/etc/traefik", variables.get("XDG_CONFIG_HOME").copied().unwrap_or_default(), &home, "."];
    let usual =
        directories.map(|directory| EXTENSIONS.map(|extension| format!("{directory}/traefik{extension}")));

    for name in named.iter().chain(usual.iter().flatten()) {
        let path = input.traefik.path(name);
        let Some(files) = plan.read(input, &path) else { continue };
        match files.get(&path).map(|text| Options::of_file(&path, text)) {
            Some(parsed) => return parsed.map_err(|error| plan.refuse(&path, error)).ok(),
            None if named.as_ref() == Some(name) => plan.refuse_file(&path, "file not found"),
            None => {}
        }
    }
    None
}

/// Returns the options in the files of the file provider.
pub(super) fn dynamic_options(input: &Input<'_>, options: &mut Options, plan: &mut Plan) -> Options {
    let mut provider = options.take_section("providers.file");
    let directory = provider.take("directory");
    let filename = provider.take("filename");
    provider.discard(&["watch", "debugloggeneratedtemplate"]);
    plan.refuse_all(provider);

    let is_directory = directory.is_some();
    let Some(path) = directory.or(filename).map(|path| input.traefik.path(&path)) else {
        return Options::default();
    };
    let Some(files) = plan.read(input, &path) else { return Options::default() };

    let is_mounted =
        input.traefik.mounts().keys().any(|target| std::path::Path::new(&path).starts_with(target));
    if files.is_empty() && !(is_directory && is_mounted) {
        plan.refuse_file(&path, "file not found");
    }

    let mut all = Options::default();
    for (path, text) in files {
        let parsed =
            expand(&text, &input.traefik.variables()).and_then(|text| Options::of_file(&path, &text));
        if let Err(error) = parsed.and_then(|file| merge(&mut all, file)) {
            plan.refuse_file(&path, &error.to_string());
        }
    }
    all
}

/// Adds a file's options, unless it gives another meaning to a name.
fn merge(all: &mut Options, mut file: Options) -> Result<(), SyntaxError> {
    // One file can hold both configurations.
    file.values.retain(|key, _| ["http.", "tcp.", "udp.", "tls."].iter().any(|start| key.starts_with(start)));

    for section in ["http.routers", "http.services", "http.middlewares", "tcp.routers", "tls.options"] {
        let earlier = all.clone().take_groups(section);
        for (name, group) in file.clone().take_groups(section) {
            if earlier.get(&name).is_some_and(|other| *other != group) {
                return Err(SyntaxError::Repeated(group.key("")));
            }
        }
    }

    // The lists of certificates are concatenated.
    let count = all.clone().take_groups("tls.certificates").len();
    for (index, entry) in file.take_groups("tls.certificates").values().enumerate() {
        all.values.extend(entry.labels(&format!("tls.certificates[{}]", count + index)));
    }

    all.values.append(&mut file.values);
    Ok(())
}

/// Replaces `{{ env "NAME" }}`, which is the only supported action of Go's templates.
fn expand(text: &str, variables: &BTreeMap<&str, &str>) -> Result<String, SyntaxError> {
    let mut expanded = String::new();
    for (index, mut rest) in text.split_inclusive('\n').enumerate() {
        while let Some((before, action)) = rest.split_once("{{") {
            let (name, after) = variable_in(action).ok_or(SyntaxError::Template(index + 1))?;
            expanded.extend([before, variables.get(name).copied().unwrap_or_default()]);
            rest = after;
        }
        expanded.push_str(rest);
    }
    Ok(expanded)
}

/// Returns the variable that an action names, and the text after the action.
fn variable_in(text: &str) -> Option<(&str, &str)> {
    let (action, after) = text.split_once("}}")?;
    let name =
        action.trim().strip_prefix("env")?.trim().strip_prefix(['"', '`'])?.strip_suffix(['"', '`'])?;
    (!name.contains(['"', '`'])).then_some((name, after))
}
