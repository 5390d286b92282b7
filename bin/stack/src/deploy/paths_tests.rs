use shoal_api_types::UploadRef;

use super::*;
use crate::compose::testing::compose_project;
use crate::deploy::path_mounts::{Layout, Packed, add_mounts};

/// Creates a project with one service for each list of mounts.
fn project(services: &[&str]) -> Project {
    let line = |(at, mounts): (usize, &&str)| {
        format!("  s{at}: {{image: busybox, volumes: {:?}}}\n", Vec::from_iter(mounts.split(' ')))
    };
    let lines: String = services.iter().enumerate().map(line).collect();
    compose_project("app", &[("compose.yaml", &format!("services:\n{lines}"))]).0
}

fn known(flags: &[&str]) -> Known {
    let choices = flags.iter().map(|flag| flag.parse::<PathFlag>().unwrap()).map(|it| (it.path, it.choice));
    Known { stack: "app".into(), choices: choices.collect(), ..Known::default() }
}

/// `found` is in the order of the paths.
fn examined(project: &Project, known: &Known, found: &[Found]) -> Vec<(UsedPath, Found)> {
    let used = used_paths(project, known);
    assert_eq!(used.len(), found.len());
    used.into_iter().zip(found.iter().copied()).collect()
}

fn role(services: &[&str], known: &Known, found: Found) -> Result<Role, String> {
    let project = project(services);
    let roles = classify(&project, known, &examined(&project, known, &[found]));
    roles.map(|roles| roles.into_values().next().unwrap()).map_err(|errors| errors[0].to_string())
}

/// Returns the project with its mounts.
fn mounted(mut project: Project, known: &Known, found: &[Found]) -> Project {
    let roles = classify(&project, known, &examined(&project, known, found)).unwrap();
    let files = roles.iter().filter(|(_, role)| matches!(role, Role::Files | Role::Checkout(_)));
    let packed =
        files.map(|(path, _)| (path.clone(), Packed { upload: UploadRef::pending(), is_file: false }));

    add_mounts(&mut project, known, &roles, &packed.collect());
    project
}

/// Returns the mounts of each service, as `SOURCE[SUBPATH]:TARGET`. A checkout has a `+`.
fn mounts(services: &[&str], known: &Known, found: &[Found]) -> Vec<String> {
    let one = |it: &Mount| {
        let source = if it.files.is_none() { it.source() } else { "files" };
        let subpath = it.volume_options.as_ref().and_then(|options| options.subpath.as_deref());
        let mark = if it.checkout.is_some() { "+" } else { "" };
        format!("{source}{mark}[{}]:{}", subpath.unwrap_or_default(), it.target())
    };

    let project = mounted(project(services), known, found);
    project.services.iter().map(|it| Vec::from_iter(it.spec.mounts().iter().map(one)).join(" ")).collect()
}

/// Returns what is known after a deployment of `project`.
fn after(project: Project, first: &Known, found: &[Found]) -> Known {
    let paths = examined(&project, first, found);
    let roles = classify(&project, first, &paths).unwrap();

    Known {
        remembered: remember(&project, first, &paths, &roles),
        disposable: remember_disposable(&project, first, &paths, &roles),
        consented: first.choices.keys().filter(|path| first.has_consent(path)).cloned().collect(),
        deployed: mounted(project, first, found).services.into_iter().map(|it| it.spec).collect(),
        ..known(&[])
    }
}

const WRITTEN: Role = Role::Checkout(Origin::New);

#[test]
fn content_decides_the_role_of_a_new_path() {
    for (found, expected) in [
        (Found::Missing, Role::Volume(Start::Empty)),
        (Found::Empty, Role::Volume(Start::Empty)),
        (Found::Skeleton, Role::Volume(Start::Imported)),
        (Found::File, WRITTEN),
        (Found::Tracked, WRITTEN),
        (Found::Untracked, Role::Undecided),
    ] {
        assert_eq!(role(&["./data:/a:ro", "./data:/b"], &known(&[]), found), Ok(expected));
        assert_eq!(role(&["./data:/a:ro"], &known(&[]), found), Ok(Role::Files));
    }
}

#[test]
fn existing_volume_is_never_replaced() {
    let with = |flags: &[&str]| Known { volumes: ["app_path-data".to_owned()].into(), ..known(flags) };

    for flags in [&[][..], &["./data=import"], &[".\\data\\=empty"]] {
        assert_eq!(role(&["./data:/a:ro"], &with(flags), Found::Tracked), Ok(Role::Volume(Start::Existing)));
    }
    assert!(role(&["./data:/a"], &with(&["data=files"]), Found::Tracked).unwrap_err().contains("has data"));
    assert_eq!(role(&["./data/db:/a"], &with(&[]), Found::Missing), Ok(Role::PartOf("data".into())));
}

#[test]
fn answer_is_remembered_and_deployed_files_cannot_vanish() {
    let after = |flag: &str| after(project(&["./data:/a"]), &known(&[flag]), &[Found::Untracked]);

    let next = |flag, found| role(&["./data:/a"], &after(flag), found);
    assert_eq!(next("data=import", Found::Untracked), Ok(Role::Volume(Start::Existing)));
    assert_eq!(next("data=files", Found::Untracked), Ok(Role::Files));
    assert_eq!(next("data=volume", Found::Untracked), Ok(WRITTEN));
    for flag in ["data=files", "data=volume"] {
        assert!(next(flag, Found::Missing).unwrap_err().contains("does not exist here"));
    }
}

#[test]
fn reader_shares_the_volume_of_a_writer() {
    let found = mounts(&["./site:/a", "./site:/b:ro"], &known(&[]), &[Found::Tracked]);
    assert_eq!(found, ["app_project-site+[]:/a", "app_project-site+[]:/b"]);

    let found = mounts(&["./site:/a", "./site/public:/b:ro"], &known(&[]), &[Found::Tracked; 2]);
    assert_eq!(
        found,
        ["app_project-site+[]:/a app_project-site-public+[]:/a/public", "app_project-site-public+[]:/b"]
    );
}

#[test]
fn new_mount_hides_nothing_in_an_existing_volume() {
    let known = after(project(&["./site:/a"]), &known(&[]), &[Found::Tracked]);

    for (found, expected) in [
        (Found::Tracked, "app_project-site+[up]:/b"),
        (Found::Missing, "app_project-site[up]:/b"),
        (Found::Untracked, "app_project-site[up]:/b"),
    ] {
        let found = mounts(&["./site:/a", "./site/up:/b"], &known, &[Found::Tracked, found]);
        assert_eq!(found, ["app_project-site+[]:/a", expected]);
    }
}

#[test]
fn local_files_never_hide_a_part_of_an_existing_volume() {
    let first = || after(project(&["./site:/a"]), &known(&[]), &[Found::Tracked]);
    let (reader, ignored) = (["./site:/a", "./site/up:/b:ro"], [Found::Tracked, Found::Untracked]);

    // A local run has written to a directory that was deployed before.
    let deployed = after(project(&reader), &first(), &[Found::Tracked, Found::Missing]);
    assert_eq!(mounts(&reader, &deployed, &ignored)[1], "app_project-site[up]:/b");

    // For a new mount, the files could also be the output of a build.
    let new = project(&reader);
    let roles = classify(&new, &first(), &examined(&new, &first(), &ignored));
    assert_eq!(roles.unwrap()["site/up"], Role::Undecided);

    for (choice, expected) in [
        ("empty", "app_project-site[up]:/b"),
        ("import", "app_project-site[up]:/b"),
        ("volume", "app_project-site+[up]:/b"),
        ("files", "files[]:/b"),
    ] {
        let chosen = Known { choices: known(&[&format!("./site/up={choice}")]).choices, ..first() };
        assert_eq!(mounts(&reader, &chosen, &ignored)[1], expected, "{choice}");

        let later = after(project(&reader), &chosen, &ignored);
        assert_eq!(mounts(&reader, &later, &ignored)[1], expected, "after {choice}");
    }
}

#[test]
fn new_mount_of_a_file_shows_the_one_in_the_volume() {
    let found = [Found::Tracked, Found::File];
    let site = after(project(&["./site:/a"]), &known(&[]), &[Found::Tracked]);
    assert_eq!(
        mounts(&["./site:/a", "./site/db:/db"], &site, &found),
        ["app_project-site+[]:/a", "app_project-site+[db]:/db"]
    );

    let (services, found) = (["./data:/a", "./data/db:/db:ro"], [Found::Untracked, Found::File]);
    let data = after(project(&["./data:/a"]), &known(&["./data=empty"]), &[Found::Untracked]);
    assert_eq!(mounts(&services, &data, &found)[1], "app_path-data[db]:/db");

    let (new, empty) = (project(&services), known(&["./data=empty"]));
    assert!(classify(&new, &empty, &examined(&new, &empty, &found)).is_err());
}

#[test]
fn inner_volume_is_remembered_while_nothing_mounts_it() {
    let mut known = after(project(&["./site/conf:/conf"]), &known(&[]), &[Found::Tracked]);
    known.volumes = ["app_project-site-conf".to_owned()].into();
    known.remembered = after(project(&["./other:/o:ro"]), &known, &[Found::Tracked]).remembered;

    assert_eq!(
        mounts(&["./site:/a"], &known, &[Found::Tracked; 2]),
        ["app_project-site+[]:/a app_project-site-conf+[]:/a/conf"]
    );
}

#[test]
fn removed_mount_hides_nothing_in_the_directory_around_it() {
    let both = ["./site:/a ./site/conf:/conf"];
    let mut known = after(project(&both), &known(&[]), &[Found::Tracked; 2]);
    known.volumes = ["app_project-site".to_owned(), "app_project-site-conf".to_owned()].into();

    for found in [Found::Tracked, Found::Missing, Found::Missing] {
        let found = [Found::Tracked, found];
        assert_eq!(
            mounts(&["./site:/a"], &known, &found),
            ["app_project-site+[]:/a app_project-site-conf+[]:/a/conf"]
        );
        known.remembered = after(project(&["./site:/a"]), &known, &found).remembered;
    }

    // Another deployer can have created the volume, in order to get ignored files.
    let project = project(&["./site:/a"]);
    let roles = classify(&project, &known, &examined(&project, &known, &[Found::Tracked, Found::Untracked]));
    assert_eq!(roles.unwrap()["site/conf"], Role::Undecided);
}

#[test]
fn part_of_an_abandoned_volume_starts_empty_only_on_request() {
    let with = |flags: &[&str]| Known { volumes: ["app_project-site".to_owned()].into(), ..known(flags) };

    assert!(role(&["./site/up:/a"], &with(&[]), Found::Missing).unwrap_err().contains("app_project-site:"));
    assert_eq!(
        role(&["./site/up:/a"], &with(&["site/up=empty"]), Found::Missing),
        Ok(Role::Volume(Start::Empty))
    );
}

#[test]
fn copy_never_has_the_name_of_a_volume() {
    let known = Known { volumes: ["app_files-site".to_owned()].into(), ..known(&[]) };
    let next = after(project(&["./site:/a:ro"]), &known, &[Found::Tracked]);

    assert_eq!([known.copy_source("site"), next.copy_source("site")], ["app_copy-site"; 2]);
    assert_eq!(known.copy_source("other"), "app_files-other");
}

#[test]
fn volume_with_project_files_is_found_without_the_settings() {
    let known = Known { volumes: ["app_project-site".to_owned()].into(), ..known(&[]) };
    assert_eq!(role(&["./site:/a"], &known, Found::Empty), Ok(WRITTEN));
}

#[test]
fn permission_to_send_does_not_allow_to_discard_later_writes() {
    let known = after(project(&["./site:/a:ro"]), &known(&["site=files"]), &[Found::Tracked]);
    assert_eq!(role(&["./site:/a"], &known, Found::Tracked), Ok(WRITTEN));
}

#[test]
fn written_copy_of_version_0_4_becomes_the_volume() {
    let old = Known { awaits_upgrade: true, ..known(&["site=files"]) };
    assert_eq!(mounts(&["./site:/a"], &old, &[Found::Untracked]), ["files[]:/a"]);

    let mut known = after(project(&["./site:/a"]), &old, &[Found::Untracked]);
    assert_eq!(mounts(&["./site:/a"], &known, &[Found::Untracked]), ["app_files-site+[]:/a"]);

    let found = mounts(&["./site:/a", "./site/up:/b:ro"], &known, &[Found::Untracked, Found::Missing]);
    assert_eq!(found[1], "app_files-site+[up]:/b");

    known.choices = old.choices;
    assert!(role(&["./site:/a"], &known, Found::Untracked).unwrap_err().contains("would now discard"));
}

#[test]
fn volume_pins_replicas_only_with_consent() {
    let project = |mode: &str, other: &str| {
        let text = format!(
            "services: {{web: {{image: a, volumes: [./site:/a, {other}], deploy: {mode}}}}}\nvolumes: {{v: }}"
        );
        compose_project("app", &[("compose.yaml", &text)]).0
    };
    let asks = |project: &Project, known: &Known| {
        let roles = classify(project, known, &examined(project, known, &[Found::Tracked])).unwrap();
        !Layout { project, known, roles: &roles }.pinned_services("site").is_empty()
    };
    let (single, spread) = (project("{replicas: 1}", ""), project("{replicas: 2}", ""));

    assert!(asks(&spread, &known(&[])) && asks(&project("{mode: global}", "v:/v"), &known(&[])));
    assert!(!asks(&single, &known(&[])) && !asks(&project("{replicas: 2}", "v:/v"), &known(&[])));
    assert!(asks(&spread, &after(single, &known(&[]), &[Found::Tracked])));

    for flag in ["site=volume", "site=files"] {
        assert!(!asks(&spread, &known(&[flag])));
        assert!(!asks(&spread, &after(spread.clone(), &known(&[flag]), &[Found::Tracked])));
    }
}

#[test]
fn nested_data_paths_share_one_volume() {
    let found = mounts(&["./m:/m ./m/new:/m/new", "./m/new:/in"], &known(&[]), &[Found::Missing; 2]);
    assert_eq!(found, ["app_path-m[]:/m", "app_path-m[new]:/in"]);
}

#[test]
fn data_appears_in_the_project_files_around_it() {
    let found = [Found::Tracked, Found::Missing];

    let shared = mounts(&["./www:/www:ro", "./www/up:/up"], &known(&[]), &found);
    assert_eq!(shared[0], "files[]:/www app_path-www-up[]:/www/up");
    assert_eq!(mounts(&[".:/app:ro"], &known(&["up=empty"]), &found), ["files[]:/app app_path-up[]:/app/up"]);
    assert_eq!(mounts(&[".:/app:ro", "./db:/db"], &known(&[]), &found)[0], "files[]:/app");
    assert!(
        mounts(&[".:/app", "./up:/up"], &known(&[]), &found)[0].ends_with("+[]:/app app_path-up[]:/app/up")
    );
}

#[test]
fn read_only_files_get_the_mount_points_within_them() {
    let project = project(&["./app:/app:ro /app/modules ./key:/app/etc/key /application"]);
    let paths = examined(&project, &known(&[]), &[Found::Tracked, Found::File]);

    let expected = [("etc/key".to_owned(), true), ("modules".to_owned(), false)];
    assert_eq!(mount_points(&project, "app", &paths), BTreeMap::from(expected));
}

#[test]
fn similar_paths_get_different_volumes() {
    let paths = ["a/b", "a-b", "a_b", "a.b", "../a/b", "~/a/b", "."];
    assert_eq!(BTreeSet::from(paths.map(|path| volume_name("app", path))).len(), paths.len());
}

#[test]
fn path_outside_the_project_travels_only_with_consent() {
    for (flags, expected) in [(&[][..], Role::Undecided), (&["../key=files"], Role::Files)] {
        let known = Known { outside: ["../key".to_owned()].into(), ..known(flags) };
        assert_eq!(role(&["../key:/key:ro"], &known, Found::File), Ok(expected));
    }
}

#[test]
fn remembered_answer_counts_only_together_with_the_local_one() {
    for (path, mount, found) in
        [("../key", "../key:/a:ro", Found::File), ("data", "./data:/a", Found::Untracked)]
    {
        let role = |is_remembered: bool, is_consented: bool| {
            let mut known = Known { outside: ["../key".to_owned()].into(), ..known(&[]) };
            known.remembered.extend(is_remembered.then(|| (path.to_owned(), PathKind::Files)));
            known.consented.extend(is_consented.then(|| path.to_owned()));
            role(&[mount], &known, found).unwrap()
        };

        assert_eq!([role(true, false), role(false, true)], [Role::Undecided, Role::Undecided], "{path}");
        assert!(matches!(role(true, true), Role::Files | WRITTEN), "{path}");
    }
}

#[test]
fn remembered_answer_does_not_send_a_part_of_the_data() {
    let remembered = [("data".to_owned(), PathKind::Volume), ("data/db".to_owned(), PathKind::Files)];
    let known = Known { remembered: remembered.into(), ..known(&[]) };

    assert_eq!(role(&["./data/db:/a:ro"], &known, Found::Untracked), Ok(Role::Undecided));
}

#[test]
fn ignore_is_rejected_for_a_mounted_path() {
    assert!(
        role(&["./data:/a"], &known(&["data=ignore"]), Found::Untracked).unwrap_err().contains("is mounted")
    );
}

#[test]
fn old_engine_gets_nested_volumes_unless_the_outer_one_exists() {
    let mut known = Known { lacks_subpaths: true, ..known(&[]) };
    let found = |known: &Known| mounts(&["./m:/m", "./m/new:/in"], known, &[Found::Missing; 2]);
    assert_eq!(found(&known), ["app_path-m[]:/m app_path-m-new[]:/m/new", "app_path-m-new[]:/in"]);

    known.volumes.insert("app_path-m".into());
    assert_eq!(found(&known), ["app_path-m[]:/m", "app_path-m[new]:/in"]);
}

#[test]
fn files_are_disposable_only_if_all_writers_list_them() {
    let mut project = project(&["./www:/a", "./www:/b", "./www:/c:ro ./conf:/conf:ro"]);

    for (at, listed, expected) in [(0usize, "*", false), (1, "/a", false), (1, "/tmp, /b", true)] {
        project.services[at].spec.labels = Some([(VOLUME_DISPOSABLE.key.into(), listed.into())].into());
        assert_eq!(is_listed_as_disposable(&project, "www"), expected, "{listed}");
    }
    assert!(!is_listed_as_disposable(&project, "conf"));
}
