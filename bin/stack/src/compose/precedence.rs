//! Combines the stack's variables with those of the variable files and the shell.
//!
//! From the highest precedence: the shell, untracked files, the stack, and tracked files. The first
//! two replace a stored value only if [`Stored::prefers_local`] is set. A stored value yields to a
//! tracked file, unless it is an override.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use shoal_model::variables::{Key, PROJECT, Variable, is_local};

use super::budget::Budget;
use super::stored::{CodeEntry, Origin, Stored};
use super::variables::{Variables, read_entries, read_file};

pub(super) struct VariableFile {
    pub(super) path: PathBuf,
    pub(super) text: String,
    pub(super) is_tracked: bool,
}

/// The position of an invalid file, its line and the problem.
type Invalid = (usize, usize, String);

/// The variables that Compose would read from the files.
#[derive(Default)]
struct Parsed {
    /// The values that come from an untracked file in the end.
    untracked: BTreeMap<String, String>,
    /// The last value in any tracked file.
    tracked: BTreeMap<String, String>,
}

/// Defines the variables of `files` and of the stored set `path`, in the current scope.
pub(super) fn define(
    variables: &mut Variables,
    stored: &Stored,
    path: &str,
    files: &[VariableFile],
    budget: &mut Budget,
) -> Result<(), Invalid> {
    let set = stored.variables.sets.get(path).cloned().unwrap_or_default();
    let parsed = parse(variables, stored, &set, files, budget)?;
    variables.sets.push(path.to_owned());

    for name in BTreeSet::from_iter(set.keys().chain(parsed.untracked.keys())) {
        let is_fixed = variables.environment.contains_key(name) && !variables.origins.contains_key(name);
        if is_fixed || path != PROJECT && variables.environment.contains_key(name) {
            continue;
        }

        if is_local(name) {
            if let Some(value) = parsed.untracked.get(name) {
                variables.define(name, value);
                variables.origins.insert(name.clone(), Origin::Shell);
            }
            continue;
        }

        let shell = variables.environment.get(name);
        let Some(origin) = choose(stored, Key::new(path, name), shell, &parsed) else { continue };
        if let Origin::Stack { variable, .. } = &origin {
            variables.environment.insert(name.clone(), variable.value.clone());
        }
        variables.origins.insert(name.clone(), origin);
    }

    // Tracked files can refer to the stack's variables.
    let local = variables.values.clone();
    for (position, file) in files.iter().enumerate().filter(|(_, file)| file.is_tracked) {
        let entries =
            read_entries(&file.text, variables, budget).map_err(|(line, why)| (position, line, why))?;
        let (name, lines) = (variables.ledger.name_of(&file.path), Vec::from_iter(file.text.lines()));

        for entry in entries {
            let text = lines[entry.lines].join("\n") + "\n";
            variables.ledger.code.entry(name.clone()).or_default().push(CodeEntry { name: entry.key, text });
        }
    }
    variables.values.extend(local);

    if path == PROJECT {
        variables.ledger.untracked = parsed.untracked;
    }
    Ok(())
}

fn parse(
    variables: &mut Variables,
    stored: &Stored,
    set: &BTreeMap<String, Variable>,
    files: &[VariableFile],
    budget: &mut Budget,
) -> Result<Parsed, Invalid> {
    let mut local = variables.scratch();
    set.iter().for_each(|(name, variable)| local.define(name, &variable.value));

    let mut parsed = Parsed::default();
    for (position, file) in files.iter().enumerate() {
        let entries = match read_file(&file.text, &mut local, budget) {
            Ok(entries) => entries,
            Err(_) if !file.is_tracked && !stored.reads_files() => continue,
            Err((line, problem)) => return Err((position, line, problem)),
        };

        for (name, value) in entries.into_iter().filter_map(|(name, value)| Some((name, value?))) {
            if file.is_tracked {
                parsed.untracked.remove(&name);
                parsed.tracked.insert(name, value);
            } else {
                parsed.untracked.insert(name, value);
            }
        }

        // A password with a dollar sign loses its end, which the user has to learn.
        let (unset, warnings) = (std::mem::take(&mut local.unset), std::mem::take(&mut local.warnings));
        if !file.is_tracked && stored.reads_files() {
            variables.unset.extend(unset);
            variables.warnings.extend(warnings);
        }
    }
    Ok(parsed)
}

/// Returns the origin of a variable, unless the stack is not concerned with it.
fn choose(stored: &Stored, key: Key, shell: Option<&String>, parsed: &Parsed) -> Option<Origin> {
    let (in_file, in_code) = (parsed.untracked.get(&key.name), parsed.tracked.get(&key.name));
    let earlier = stored.variables.get(&key);

    let is_file_read = if earlier.is_some() { stored.files_replace() } else { stored.reads_files() };
    let offered = in_file.filter(|_| is_file_read);

    if let Some((earlier, code)) = earlier.zip(in_code).filter(|(it, _)| !it.is_override && offered.is_none())
    {
        return Some(Origin::Superseded { differs: earlier.value != *shell.unwrap_or(code), key });
    }

    let base = offered.or_else(|| Some(&earlier?.value))?;
    let value = shell.filter(|_| stored.prefers_local).unwrap_or(base);
    let is_override = in_code.is_some() || earlier.is_some_and(|it| it.is_override);

    Some(Origin::Stack {
        is_local: shell.or(in_file) == Some(value),
        hides_code: in_code.is_some_and(|code| code != value) && in_file != Some(value),
        variable: Variable { value: value.clone(), is_override },
        key,
    })
}
