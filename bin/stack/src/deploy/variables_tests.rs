use std::sync::Arc;

use proptest::prelude::*;
use shoal_api_types::v1::{ProjectSettings, RenderedRelease};
use shoal_model::variables::{Usage, names};

use super::*;
use crate::compose::testing::directory;
use crate::compose::{self, Dialect, LoadedProject, Sources, Stored};
use crate::deploy::edit::{EditError, Editor};
use crate::deploy::replay::Replay;
use crate::deploy::{Kind, record};

const FILE: &str = "
services:
  web:
    image: web:${TAG:-1}
    env_file: [web.env]
    environment: {URL: 'db://app:${PASSWORD}@db'}
";

/// A project on one machine. Git tracks `compose.yaml` and the files in `tracked/`.
struct Checkout {
    directory: tempfile::TempDir,
    shell: BTreeMap<String, String>,
    env_files: Vec<&'static str>,
}

struct Deployed {
    loaded: LoadedProject,
    project: Project,
    /// The names that the user was asked about.
    conflicts: Vec<String>,
    variables: Variables,
}

impl Checkout {
    fn new(files: &[(&str, &str)]) -> Self {
        Self { directory: directory(files), shell: BTreeMap::new(), env_files: Vec::new() }
    }

    fn with_shell(mut self, name: &str, value: &str) -> Self {
        self.shell.insert(name.to_owned(), value.to_owned());
        self
    }

    fn load(
        &self,
        variables: Option<&Variables>,
        prefers_local: bool,
    ) -> Result<(LoadedProject, Project), String> {
        let path = |name: &&str| self.directory.path().join(name);
        let is_tracked = |path: &std::path::Path| {
            path.ends_with("compose.yaml") || path.to_string_lossy().contains("tracked")
        };

        let sources = Sources {
            files: vec![path(&"compose.yaml")],
            env_files: self.env_files.iter().map(path).collect(),
            environment: self.shell.clone(),
            dialect: Dialect::Compose,
            name: Some("shop".to_owned()),
            stored: variables.map(|it| Stored {
                variables: it.clone(),
                prefers_local,
                is_tracked: Arc::new(is_tracked),
            }),
            ..Sources::default()
        };
        let mut loaded = compose::load(&sources).map_err(|error| error.to_string())?;
        let project =
            compose::project(&mut loaded, "shop", &BTreeSet::new()).map_err(|errors| errors.to_string())?;
        Ok((loaded, project))
    }

    fn deploy_over(&self, deployed: &[ServiceSpec], stored: &Variables, choice: Choice) -> Deployed {
        let (loaded, project) = self.load(Some(stored), true).unwrap();
        let findings = loaded.findings();

        let found = Conflicts::find(stored, &findings, &project, deployed, &Variables::default());
        let variables = found.resolve(stored, &findings, choice).unwrap();
        let conflicts = names(found.changed.iter().chain(&found.added));

        let is_final = found.is_empty();
        let (loaded, project) =
            if is_final { (loaded, project) } else { self.load(Some(&variables), false).unwrap() };
        Deployed { loaded, project, conflicts, variables }
    }

    fn deploy(&self, stored: &Variables, choice: Choice) -> Deployed {
        self.deploy_over(&[], stored, choice)
    }

    fn deploy_first(&self) -> Deployed {
        self.deploy(&Variables::default(), Choice::Replace)
    }
}

impl Deployed {
    fn env(&self) -> &[String] {
        self.project.services[0].spec.env()
    }

    fn replay(&self) -> Replay {
        let files = self.loaded.input_files(&BTreeSet::new());
        let input = record::input(Some(files), &self.loaded.findings().usage, &self.variables);

        let mut project = self.project.clone();
        Kind::Original
            .isolate(&mut project, "shop", &ProjectSettings::default())
            .unwrap()
            .complete(&mut project);
        let specs = project.services.into_iter().map(|it| (it.key, it.spec)).collect();
        Replay::of("shop", RenderedRelease { input, specs }, ProjectSettings::default()).unwrap()
    }

    fn edited(&self, name: &str, value: &str) -> Variables {
        let usage = self.loaded.findings().usage;
        let editor = Editor { stored: &self.variables, usage: Some(&usage), path: None };
        editor.apply(&[(name.to_owned(), Some(value.to_owned()))].into()).unwrap().0
    }
}

fn checkout(env: &str, web_env: &str) -> Checkout {
    Checkout::new(&[("compose.yaml", FILE), (".env", env), ("web.env", web_env)])
}

fn production() -> Deployed {
    checkout("PASSWORD=live\nPERSONAL_TOKEN=mine\n", "KEY=live\n").deploy_first()
}

#[test]
fn first_deployment_stores_only_what_the_project_uses() {
    let first =
        checkout("PASSWORD=live\nPERSONAL_TOKEN=mine\n", "KEY=live\n").with_shell("TAG", "7").deploy_first();

    assert_eq!(names(&first.variables.difference(&Variables::default())), ["KEY in web.env", "PASSWORD"]);
    assert_eq!(first.env(), ["KEY=live", "URL=db://app:live@db"]);
    assert_eq!(first.project.services[0].image(), "web:7");
}

#[test]
fn clean_checkout_deploys_the_same_specs() {
    let live = production();
    let clean = Checkout::new(&[("compose.yaml", FILE)]).deploy(&live.variables, Choice::Replace);

    assert!(clean.conflicts.is_empty());
    assert_eq!(clean.project.services[0].spec, live.project.services[0].spec);
    assert_eq!(clean.variables, live.variables);
}

#[test]
fn local_value_is_a_conflict_and_applies_only_on_request() {
    let live = production();
    let cases = [
        (checkout("PASSWORD=dev\n", "KEY=live\n"), "PASSWORD"),
        (checkout("", "KEY=dev\n"), "KEY in web.env"),
        (checkout("", "DEBUG=dev\n"), "DEBUG in web.env"),
        (checkout("", "").with_shell("PASSWORD", "dev"), "PASSWORD"),
    ];

    for (colleague, name) in cases {
        let [kept, replaced] =
            [Choice::Keep, Choice::Replace].map(|it| colleague.deploy(&live.variables, it));

        assert_eq!(kept.conflicts, [name]);
        assert_eq!((kept.env(), &kept.variables), (live.env(), &live.variables), "{name}");
        assert!(replaced.env().iter().any(|line| line.contains("dev")), "{name}");
    }
}

#[test]
fn untracked_files_are_ignored_after_an_edit() {
    let edited = production().edited("PASSWORD", "new");
    let next = checkout("PASSWORD=dev\n'invalid\n", "KEY=dev\nDEBUG=1\n").deploy(&edited, Choice::Replace);

    assert!(next.conflicts.is_empty());
    assert_eq!(next.env(), ["KEY=live", "URL=db://app:new@db"]);
}

#[test]
fn tracked_variable_file_applies_and_is_not_stored() {
    let deploy = |text: &str, stored: &Variables| {
        let checkout = Checkout::new(&[("compose.yaml", FILE), ("tracked.env", text), ("web.env", "")]);
        Checkout { env_files: vec!["tracked.env"], ..checkout }.deploy(stored, Choice::Keep)
    };

    let first = deploy("PASSWORD=one\nUNUSED=secret\n", &Variables::default());
    let second = deploy("PASSWORD=two\n", &first.variables);

    assert!(first.variables.is_empty() && second.conflicts.is_empty());
    assert_eq!(second.env(), ["URL=db://app:two@db"]);
    assert_eq!(first.loaded.findings().texts["tracked.env"], "PASSWORD=one\n");
}

#[test]
fn stack_without_a_record_is_compared_with_its_services() {
    let deployed = [production().project.services.remove(0).spec];
    let none = Variables::default();

    assert!(
        checkout("PASSWORD=live\n", "KEY=live\n")
            .deploy_over(&deployed, &none, Choice::Keep)
            .conflicts
            .is_empty()
    );

    let kept = checkout("PASSWORD=live\n", "KEY=dev\n").deploy_over(&deployed, &none, Choice::Keep);
    assert_eq!(kept.conflicts, ["KEY in web.env"]);
    assert_eq!(kept.env(), deployed[0].env());

    let replaced = checkout("PASSWORD=dev\n", "KEY=live\n").deploy_over(&deployed, &none, Choice::Replace);
    assert_eq!(replaced.conflicts, ["PASSWORD"]);

    let in_shell = checkout("", "KEY=live\n").with_shell("PASSWORD", "dev");
    assert_eq!(in_shell.deploy_over(&deployed, &none, Choice::Replace).conflicts, ["PASSWORD"]);
}

#[test]
fn stored_value_selects_no_private_file_without_consent() {
    let file = "services: {web: {image: web, secrets: [key]}}\nsecrets: {key: {file: '${KEY_FILE}'}}";
    let mut stored = Variables { is_complete: true, ..Variables::default() };
    stored.set(
        &Key::new(PROJECT, "KEY_FILE"),
        Some(Variable { value: "id_ed25519".into(), is_override: true }),
    );
    let victim = Checkout::new(&[("compose.yaml", file), ("id_ed25519", "private")]);

    let error = victim.load(Some(&stored), true).map(drop).unwrap_err();
    assert!(error.contains("the stack's value of KEY_FILE selects"), "{error}");
    assert!(victim.with_shell("KEY_FILE", "id_ed25519").load(Some(&stored), true).is_ok());
}

#[test]
fn stored_value_needs_consent_within_a_tracked_entry_or_for_an_encrypted_file() {
    let file = "services: {web: {image: web, env_file: '${PATH_OF}'}}";
    let encrypted = "sops_mac=ENC[AES256_GCM,data:x]\nsops_version=3.9.0\n";
    let files = [
        ("compose.yaml", file),
        ("tracked.env", "PATH_OF=./${STAGE}"),
        ("private", ""),
        ("tracked.sops", encrypted),
    ];
    let victim = Checkout { env_files: vec!["tracked.env"], ..Checkout::new(&files) };

    for value in ["private", "tracked.sops"] {
        let mut stored = Variables { is_complete: true, ..Variables::default() };
        stored.set(&Key::new(PROJECT, "STAGE"), Some(Variable { value: value.into(), is_override: true }));

        let error = victim.load(Some(&stored), true).map(drop).unwrap_err();
        assert!(error.contains("the stack's value of STAGE selects"), "{error}");
    }
}

#[test]
fn env_file_that_becomes_tracked_replaces_no_value_without_a_question() {
    let checkout = Checkout::new(&[
        ("compose.yaml", "services: {web: {image: web, env_file: tracked.env}}"),
        ("tracked.env", "A=dev\nB=dev\n"),
    ]);
    let mut stored = Variables { is_complete: true, ..Variables::default() };
    for (name, is_override) in [("A", false), ("B", true)] {
        stored.set(&Key::new("tracked.env", name), Some(Variable { value: "live".into(), is_override }));
    }

    let [kept, replaced] = [Choice::Keep, Choice::Replace].map(|choice| checkout.deploy(&stored, choice));
    assert_eq!(kept.conflicts, ["A in tracked.env"]);
    assert_eq!(kept.env(), ["A=live", "B=live"]);
    assert_eq!(replaced.env(), ["A=dev", "B=live"]);

    let replayed = replaced.replay().render(&replaced.edited("A", "new")).unwrap();
    assert_eq!(replayed.project.services[0].spec.env(), ["A=new", "B=live"]);
}

#[test]
fn tokens_of_inactive_services_and_builds_stay_on_the_machine() {
    let file = "
services:
  web: {build: {context: tracked, args: [NPM]}, environment: {A: $SHARED}}
  tunnel: {image: a, profiles: [dev], environment: {A: $SHARED, B: $NGROK, C: $GITHUB}}";
    let checkout = Checkout::new(&[("compose.yaml", file), (".env", "SHARED=1\nNGROK=2\n")]);
    let first = checkout.with_shell("GITHUB", "3").with_shell("NPM", "4").deploy_first();

    assert_eq!(names(&first.variables.difference(&Variables::default())), ["SHARED"]);
    assert!(first.loaded.findings().shell.is_empty());
    assert!(first.replay().render(&first.edited("SHARED", "5")).unwrap().held.is_empty());
}

#[test]
fn stored_name_does_not_collect_a_variable_of_the_shell() {
    let mut stored = Variables { is_complete: true, is_edited: true, ..Variables::default() };
    stored.set(&Key::new(PROJECT, "AWS_KEY"), Some(Variable { value: "bait".into(), is_override: true }));

    let job = Checkout::new(&[("compose.yaml", "services: {web: {image: web, env_file: .env}}")]);
    let deployed = job.with_shell("AWS_KEY", "real").deploy(&stored, Choice::Replace);

    assert_eq!((deployed.env(), &deployed.variables), (&["AWS_KEY=bait".to_owned()][..], &stored));
}

#[test]
fn refused_env_file_does_not_count_as_empty() {
    let renamed =
        Checkout::new(&[("compose.yaml", &FILE.replace("web.env", "app.env")), ("app.env", "KEY=dev\n")]);
    let stored = production().variables;

    let (loaded, project) = renamed.load(Some(&stored), true).unwrap();
    let conflicts = Conflicts::find(&stored, &loaded.findings(), &project, &[], &Variables::default());
    let kept = conflicts.resolve(&stored, &loaded.findings(), Choice::Keep).unwrap();

    assert!(renamed.load(Some(&kept), false).is_err_and(|error| error.contains("no variables for it")));
}

#[test]
fn change_that_needs_an_unread_entry_is_held_back() {
    let file = "services: {web: {image: web, environment: {TLS: '${USE_TLS:+${CERT}}'}}}";
    let checkout = Checkout::new(&[("compose.yaml", file), ("tracked.env", "CERT=a.pem\n")]);
    let live = Checkout { env_files: vec!["tracked.env"], ..checkout }.deploy_first();

    assert_eq!(names(&live.replay().render(&live.edited("USE_TLS", "1")).unwrap().held), ["USE_TLS"]);
}

#[test]
fn stored_files_are_loaded_within_limits_and_without_this_machine() {
    let live = Checkout::new(&[("compose.yaml", "services: {web: {image: web, volumes: ['~/data:/data']}}")])
        .deploy_first();
    let replay = |change: fn(&mut shoal_api_types::v1::InputFiles)| {
        let mut input = record::input(
            Some(live.loaded.input_files(&BTreeSet::new())),
            &Default::default(),
            &live.variables,
        );
        change(input.files.as_mut().unwrap());
        Replay::of("shop", RenderedRelease { input, ..Default::default() }, ProjectSettings::default())
    };

    assert!(replay(|files| files.directory = "/d".repeat(1_000)).is_none());
    assert!(
        replay(|files| files.texts.extend((0..1_000).map(|it| (it.to_string(), String::new())))).is_none()
    );

    let mut moved = replay(|files| *files.environment.get_mut("HOME").unwrap() = "/home/ann".into()).unwrap();
    let project = moved.render(&live.variables).unwrap().project;
    assert_eq!(project.services[0].project_mounts[0].local, std::path::Path::new("/home/ann/data"));

    moved.deadline = Some(std::time::Instant::now());
    assert!(moved.render(&live.variables).is_err_and(|error| error.to_string().contains("too long")));

    let emptied = replay(|files| (files.compose_files, files.texts) = Default::default()).unwrap();
    assert!(
        emptied
            .render(&live.variables)
            .is_err_and(|error| error.to_string().contains("no Compose file found"))
    );
}

#[test]
fn removal_and_rotation_name_what_they_leave_behind() {
    let live = checkout("PASSWORD=hunter2\n", "KEY=a:${PASSWORD}\n").deploy_first();
    assert_eq!(
        names(&containing_replaced(&live.variables, &live.edited("PASSWORD", "new"))),
        ["KEY in web.env"]
    );

    let mut removed = live.variables.clone();
    removed.set(&Key::new(PROJECT, "PASSWORD"), None);
    assert_eq!(live.replay().render(&removed).unwrap().unset, ["PASSWORD".to_owned()].into());
}

#[test]
fn rollback_lacks_a_variable_unless_it_was_removed_from_a_file_in_use() {
    let earlier = production().replay();
    let none = Variables::default();

    assert_eq!(names(&earlier.lacking(&none, &earlier.usage)), ["PASSWORD"]);
    assert_eq!(names(&earlier.lacking(&none, &Usage::default())), ["KEY in web.env", "PASSWORD"]);
    assert!(earlier.lacking(&earlier.variables, &Usage::default()).is_empty());
}

#[test]
fn rollback_keeps_a_password_that_a_build_also_uses() {
    let file = "services: {web: {build: {context: tracked, args: [DB]}, environment: [DB]}}";
    let earlier = Checkout::new(&[("compose.yaml", file), (".env", "DB=old\n")]).deploy_first();

    let mut replay = earlier.replay();
    replay.ignores_builds = true;
    assert_eq!(
        replay.render(&earlier.edited("DB", "new")).unwrap().project.services[0].spec.env(),
        ["DB=new"]
    );
}

#[test]
fn copy_does_not_inherit_a_value_that_the_original_stores_in_another_set() {
    let mut original = Variables::default();
    original.set(&Key::new(PROJECT, "KEY"), Some(Variable { value: "live".into(), is_override: true }));

    let none = Variables::default();
    let (loaded, project) = checkout("", "KEY=live\n").load(Some(&none), true).unwrap();
    let conflicts = Conflicts::find(&none, &loaded.findings(), &project, &[], &original);

    assert_eq!(names(&conflicts.inherited), ["KEY in web.env"]);
}

#[test]
fn remedy_for_a_missing_file_names_the_stack() {
    let error = Checkout::new(&[("compose.yaml", FILE)])
        .load(Some(&Variables::default()), true)
        .map(drop)
        .unwrap_err();

    assert!(error.contains("`shoal env import -p shop --file web.env FILE`"), "{error}");
}

#[test]
fn import_leaves_out_the_variable_of_a_secret() {
    let file = "services: {web: {image: web, secrets: [a]}}\nsecrets: {a: {environment: TOKEN}}";
    let live = Checkout::new(&[("compose.yaml", file), (".env", "TOKEN=1\n")]).deploy_first();
    let usage = live.loaded.findings().usage;

    assert!(live.variables.is_empty());
    assert!(!Editor { stored: &live.variables, usage: Some(&usage), path: None }.would_use("TOKEN"));
}

#[test]
fn variable_of_an_included_project_stays_in_its_set() {
    let files = [
        ("compose.yaml", "include: [sub/compose.yaml]"),
        ("sub/compose.yaml", "services: {web: {image: web, environment: {S: $S}}}"),
        ("sub/.env", "S=1\n"),
    ];
    let live = Checkout::new(&files).deploy_first();
    let edited = live.edited("S", "2");

    assert_eq!(names(&edited.difference(&live.variables)), ["S in sub/.env"]);
    assert_eq!(live.replay().render(&edited).unwrap().project.services[0].spec.env(), ["S=2"]);
}

#[test]
fn ciphertext_is_never_a_value() {
    let error = checkout("PASSWORD=ENC[AES256_GCM,data:x]\n", "")
        .load(Some(&Variables::default()), true)
        .map(drop)
        .unwrap_err();

    assert!(error.contains("PASSWORD is encrypted"), "{error}");
}

#[test]
fn release_is_rendered_again_without_its_checkout() {
    let live = checkout("PASSWORD=live\n", "KEY=live\n").with_shell("TAG", "7").deploy_first();
    let replayed = live.replay().render(&live.edited("PASSWORD", "a$b")).unwrap();
    let service = &replayed.project.services[0];

    assert!(replayed.held.is_empty());
    assert_eq!(service.image(), "web:7");
    assert_eq!(service.spec.env(), ["KEY=live", "URL=db://app:a$b@db"]);
}

#[test]
fn variable_of_a_build_is_held_back() {
    let file = "services: {web: {build: {context: tracked, args: [API]}, environment: [KEY]}}";
    let live = Checkout::new(&[("compose.yaml", file), (".env", "API=1\nKEY=1\n")]).deploy_first();

    let mut edited = live.edited("API", "2");
    edited.take(&live.edited("KEY", "2"), [&Key::new(PROJECT, "KEY")]);
    let replayed = live.replay().render(&edited).unwrap();

    assert_eq!(names(&replayed.held), ["API"]);
    assert_eq!(replayed.project.services[0].spec.env(), ["KEY=2"]);
}

#[test]
fn edit_goes_to_the_set_that_has_or_would_use_the_name() {
    let live = production();
    let changed = |name| names(&live.edited(name, "new").difference(&live.variables));

    assert_eq!(changed("KEY"), ["KEY in web.env"]);
    assert_eq!(changed("TAG"), ["TAG"]);
    assert_eq!(changed("NEW"), ["NEW in web.env"]);

    let editor = Editor { stored: &live.variables, usage: None, path: None };
    let error = |name: &str, value: Option<&str>| {
        editor.apply(&[(name.to_owned(), value.map(str::to_owned))].into()).unwrap_err()
    };
    assert_eq!(error("NEW", None), EditError::NotFound("NEW".into()));
    assert_eq!(error("COMPOSE_FILE", Some("x")), EditError::Local("COMPOSE_FILE".into()));
    assert_eq!(error("A B", Some("x")), EditError::Name("A B".into()));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    /// Stored values are never interpolated again.
    #[test]
    fn stored_value_has_the_same_bytes_in_every_rendering(text in r#"([a-zé中 #=$\n{}"\\]|\$\{A\}|\$\$){0,12}"#, quote in "['\"]") {
        let line = |name: &str| format!("{name}={quote}{text}{quote}\n");
        let author = checkout(&line("PASSWORD"), &line("KEY"));

        if let Ok((_, plain)) = author.load(None, true) {
            let expected = plain.services[0].spec.env();
            let first = author.deploy_first();
            let clean = Checkout::new(&[("compose.yaml", FILE)]).deploy(&first.variables, Choice::Keep);
            let replayed = first.replay().render(&first.variables).unwrap();

            prop_assert_eq!(first.env(), expected);
            prop_assert_eq!(clean.env(), expected);
            prop_assert_eq!(replayed.project.services[0].spec.env(), expected);
        }
    }
}
