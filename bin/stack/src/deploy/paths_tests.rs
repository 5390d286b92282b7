use super::*;
use crate::compose::testing::compose_project;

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

/// Returns the mounts of each service, as `SOURCE[SUBPATH]:TARGET`.
fn mounts(services: &[&str], known: &Known, found: &[Found]) -> Vec<String> {
    let mut project = project(services);
    let roles = classify(&project, known, &examined(&project, known, found)).unwrap();
    let files = roles.iter().filter(|(_, role)| **role == Role::Files);
    let packed =
        files.map(|(path, _)| (path.clone(), Packed { upload: UploadRef::pending(), is_file: false }));
    add_mounts(&mut project, "app", &roles, &packed.collect());

    let one = |it: &Mount| {
        let source = if it.files.is_none() { it.source() } else { "files" };
        let subpath = it.volume_options.as_ref().and_then(|options| options.subpath.as_deref());
        format!("{source}[{}]:{}", subpath.unwrap_or_default(), it.target())
    };
    project.services.iter().map(|it| Vec::from_iter(it.spec.mounts().iter().map(one)).join(" ")).collect()
}

#[test]
fn content_decides_the_role_of_a_new_path() {
    for (found, expected) in [
        (Found::Missing, Role::Volume(Start::Empty)),
        (Found::Empty, Role::Volume(Start::Empty)),
        (Found::Skeleton, Role::Volume(Start::Imported)),
        (Found::File, Role::Files),
        (Found::Tracked, Role::Files),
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
    let after = |flag: &str| {
        let (project, first) = (project(&["./data:/a"]), known(&[flag]));
        let paths = examined(&project, &first, &[Found::Untracked]);
        let roles = classify(&project, &first, &paths).unwrap();
        let consented = first.choices.keys().filter(|path| first.has_consent(path)).cloned().collect();
        Known { remembered: remember(&first, &paths, &roles), consented, ..known(&[]) }
    };

    let next = |flag, found| role(&["./data:/a"], &after(flag), found);
    assert_eq!(next("data=import", Found::Untracked), Ok(Role::Volume(Start::Existing)));
    assert_eq!(next("data=files", Found::Untracked), Ok(Role::Files));
    assert!(next("data=files", Found::Missing).unwrap_err().contains("does not exist here"));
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
    assert_eq!(mounts(&[".:/app"], &known(&["up=empty"]), &found), ["files[]:/app app_path-up[]:/app/up"]);
    assert_eq!(mounts(&[".:/app", "./db:/db"], &known(&[]), &found)[0], "files[]:/app");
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
        assert_eq!(role(true, true), Role::Files, "{path}");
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
        assert_eq!(is_disposable(&project, "www"), expected, "{listed}");
    }
    assert!(!is_disposable(&project, "conf"));
}
