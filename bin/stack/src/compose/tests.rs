//! Tests for converting Compose files into specifications.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;

fn try_read(files: &[(&str, &str)], profiles: &[&str]) -> Result<(Project, LoadedProject), String> {
    let dir = testing::directory(files);
    let own = files.iter().map(|(name, _)| *name).filter(|name| name.starts_with("stack"));
    let sources = Sources {
        files: own.map(|name| dir.path().join(name)).collect(),
        environment: BTreeMap::from([("SHELL_SET".into(), "yes".into())]),
        ..Sources::default()
    };
    let own_path = format!("{}/", dir.path().display());
    let bare = |error: ComposeErrors| error.to_string().replace(&own_path, "");
    let mut loaded = load(&sources).map_err(|error| bare(error.into()))?;
    let profiles: BTreeSet<String> = profiles.iter().map(|name| (*name).to_owned()).collect();
    let project = project(&mut loaded, "app", &profiles).map_err(bare)?;
    Ok((project, loaded))
}

fn read(files: &[(&str, &str)]) -> Project {
    try_read(files, &[]).unwrap().0
}

fn rejected(text: &str) -> String {
    try_read(&[("stack.yml", text)], &[]).map(|(project, _)| format!("{project:?}")).unwrap_err()
}

fn at(project: &Project, key: &str, pointer: &str) -> Value {
    let service = project.services.iter().find(|service| service.key == key).unwrap();
    json!(service.spec).pointer(pointer).cloned().unwrap_or_default()
}

const CONTAINER: &str = "/TaskTemplate/ContainerSpec";

#[test]
fn swarm_stack_file_converts_to_expected_specs() {
    let text = r#"
version: "3.8"
x-common: &common
  logging: {options: {max-size: 10m}}
  deploy: &deploy {replicas: 2, placement: {constraints: [node.role == worker]}}
services:
  web:
    <<: *common
    image: web:${TAG:-1}
    command: serve --name "a b"
    environment: [A=1, "B=$$x"]
    ports: ["8080:80", "9000-9001:90-91/udp", {target: 443, published: 8443, mode: host}]
    volumes: [data:/data, ./conf:/conf:ro, /var/run/docker.sock:/var/run/docker.sock]
    networks: [front]
    secrets: [key, {source: key, target: other, mode: 0400}]
    hostname: "{{.Node.Hostname}}"
    healthcheck: {test: curl localhost, interval: 5s}
    deploy:
      <<: *deploy
      update_config: {order: start-first, failure_action: rollback}
      labels: [traefik.enable=true]
  db: {image: db, restart: unless-stopped}
networks: {front: {attachable: true}, unused: {}}
volumes: {data: {driver_opts: {type: nfs}}}
secrets: {key: {file: ./key.txt}}
"#;
    let project = read(&[("stack.yml", text), (".env", "TAG=7")]);
    let web = |pointer: &str| at(&project, "web", pointer).clone();
    let container = |pointer: &str| web(&format!("{CONTAINER}/{pointer}"));
    assert_eq!(web("/Name"), "app_web");
    assert_eq!(container("Image"), "web:7");
    assert_eq!(container("Args"), json!(["serve", "--name", "a b"]));
    assert_eq!(container("Env"), json!(["A=1", "B=$x"]));
    assert_eq!(container("Hostname"), "{{.Node.Hostname}}");
    assert_eq!(
        container("Healthcheck"),
        json!({"Test": ["CMD-SHELL", "curl localhost"], "Interval": 5_000_000_000_i64})
    );
    assert_eq!(web("/Mode/Replicated/Replicas"), 2);
    assert_eq!(web("/TaskTemplate/Placement/Constraints"), json!(["node.role == worker"]));
    assert_eq!(
        web("/UpdateConfig"),
        json!({"Parallelism": 1, "Order": "start-first", "FailureAction": "rollback"})
    );
    assert_eq!(web("/Labels/traefik.enable"), "true");
    assert_eq!(web("/TaskTemplate/LogDriver/Options/max-size"), "10m");
    assert_eq!(web("/TaskTemplate/Networks"), json!([{"Target": "app_front", "Aliases": ["web"]}]));
    let ports = web("/EndpointSpec/Ports");
    let ports: Vec<_> =
        ports.as_array().unwrap().iter().map(|port| (&port["PublishedPort"], &port["TargetPort"])).collect();
    assert_eq!(format!("{ports:?}").matches("Number").count(), 8);
    let mounts = container("Mounts");
    assert_eq!(mounts[0]["Source"], "app_data");
    assert_eq!(mounts[0]["VolumeOptions"]["DriverConfig"]["Options"]["type"], "nfs");
    assert!(mounts[1]["Source"].as_str().unwrap().ends_with("/conf") && mounts[1]["ReadOnly"] == true);
    assert_eq!(mounts[2]["Type"], "bind");
    let grants = &project.services[0].grants;
    assert_eq!((grants[0].file.name(), grants[1].file.mode), ("key", Some(0o400)));
    let names: Vec<&str> = project.networks.iter().map(|network| network.name.as_str()).collect();
    assert_eq!(names, ["app_default", "app_front"]);
    assert_eq!(at(&project, "db", "/TaskTemplate/RestartPolicy/Condition"), "any");
    assert_eq!(at(&project, "db", "/Mode"), json!({"Replicated": {}}));
}

#[test]
fn later_file_overrides_earlier_file() {
    let base = "services: {web: {image: a, command: [x], cap_add: [A], environment: {K: 1, L: 2}, ports: ['80:80'], \
                volumes: ['v:/v'], labels: {a: b}}}\nvolumes: {v: , w: }";
    let over = "services:\n  web:\n    image: b\n    command: [y]\n    cap_add: [A, B]\n    environment: [K=3]\n    \
                ports: !override ['81:80']\n    volumes: ['w:/v']\n    labels: !reset null";
    let project = read(&[("stack.yml", base), ("stack2.yml", over)]);
    let container = |pointer: &str| at(&project, "web", &format!("{CONTAINER}/{pointer}")).clone();
    assert_eq!((container("Image"), container("Args")), (json!("b:latest"), json!(["y"])));
    assert_eq!(
        (container("CapabilityAdd"), container("Env")),
        (json!(["CAP_A", "CAP_B"]), json!(["K=3", "L=2"]))
    );
    assert_eq!(
        (&container("Mounts")[0]["Source"], container("Mounts").as_array().unwrap().len()),
        (&json!("app_w"), 1)
    );
    assert_eq!(container("Labels").as_object().unwrap().len(), 1);
    assert_eq!(at(&project, "web", "/EndpointSpec/Ports/0/PublishedPort"), 81);
}

#[test]
fn include_and_extends_resolve_paths_and_reject_cycles() {
    let files = [
        (
            "stack.yml",
            "include: [other/part.yml]\nservices: {web: {extends: {file: base.yml, service: base}, user: me}}",
        ),
        (
            "base.yml",
            "services: {root: {image: r, env_file: [{path: base.env}]}, base: {extends: root, user: you}}",
        ),
        ("base.env", "B=${SHELL_SET}"),
        ("other/part.yml", "services: {db: {image: db, volumes: ['./d:/d']}}"),
    ];
    let project = read(&files);
    assert_eq!(at(&project, "web", &format!("{CONTAINER}/User")), "me");
    assert_eq!(at(&project, "web", &format!("{CONTAINER}/Image")), "r:latest");
    assert_eq!(at(&project, "web", &format!("{CONTAINER}/Env")), json!(["B=yes"]));
    let source = at(&project, "db", &format!("{CONTAINER}/Mounts/0/Source"));
    assert!(source.as_str().unwrap().ends_with("/other/d"), "{source}");
    let endless = [("stack.yml", "include: [stack.yml]")];
    assert!(try_read(&endless, &[]).unwrap_err().contains("circular or nested too deeply"));
    let endless = [("stack.yml", "services: {a: {extends: b}, b: {extends: a}}")];
    assert!(try_read(&endless, &[]).unwrap_err().contains("circular or nested too deeply"));
}

#[test]
fn unknown_profile_causes_a_warning() {
    let files = [("stack.yml", "services: {a: {image: a, profiles: [x]}}")];
    let mut warnings = try_read(&files, &["x", "y", "*"]).unwrap().0.warnings;
    warnings.retain(|it| it.starts_with("no service"));

    assert_eq!(warnings, [r#"no service has the profile "y": check its spelling"#]);
}

#[test]
fn profiles_select_services() {
    let text = "services: {a: {image: a, depends_on: {b: {condition: service_healthy, required: false}}}, \
                b: {image: b, profiles: [x]}}";
    let count = |profiles: &[&str]| {
        let (project, _) = try_read(&[("stack.yml", text)], profiles).unwrap();
        (project.services.len(), project.services[0].needs.clone())
    };
    assert_eq!(count(&[]), (1, BTreeMap::new()));
    assert_eq!(count(&["x"]), (2, BTreeMap::from([("b".to_owned(), Condition::Healthy)])));
}

#[test]
fn missing_and_cyclic_dependencies_are_ignored_with_a_warning() {
    let text =
        "services: {a: {image: a, depends_on: [b, c, x]}, b: {image: b, depends_on: [a]}, c: {image: c}}";
    let project = read(&[("stack.yml", text)]);
    let needs: Vec<Vec<_>> = project.services.iter().map(|it| it.needs.keys().collect()).collect();
    assert_eq!(needs, [vec!["c"], vec![], vec![]]);
    let warnings = project.warnings.join("\n");
    assert!(warnings.contains("dependency on x") && warnings.contains("cycle"), "{warnings}");
}

#[test]
fn misspelled_migration_is_rejected_unless_it_is_optional() {
    let text = "services:
  migrate: {image: a}
  web: {image: a, depends_on: {migrat: {condition: service_completed_successfully, required: true}}}";

    assert_eq!(
        rejected(text),
        "stack.yml:3: services.web.depends_on: service migrat is not defined; did you mean migrate?"
    );
    assert!(read(&[("stack.yml", &text.replace("true", "false"))]).services[1].needs.is_empty());
}

#[test]
fn cycle_is_named_once_and_its_dependents_still_wait() {
    let text = "services:
  c: {image: c, depends_on: [a]}
  a: {image: a, depends_on: [b]}
  b: {image: b, depends_on: [a]}
  d: {image: d, depends_on: [d, c]}";
    let project = read(&[("stack.yml", text)]);

    let needs: Vec<Vec<_>> = project.services.iter().map(|it| it.needs.keys().collect()).collect();
    assert_eq!(needs, [vec!["a"], vec![], vec![], vec!["c"]]);
    let [pair, single] = &project.warnings[..] else { panic!("{:?}", project.warnings) };
    assert!(pair.ends_with(":3: services.a.depends_on: ignoring the dependency cycle of a, b"), "{pair}");
    assert!(single.ends_with("cycle of d"), "{single}");
}

#[test]
fn profiles_default_to_the_variable_in_the_env_file() {
    let text = "services: {a: {image: a, profiles: [x]}, b: {image: b, profiles: [y]}}";
    let keys = |profiles: &[&str]| -> Vec<String> {
        let files = [("stack.yml", text), (".env", "COMPOSE_PROFILES=z, x")];
        try_read(&files, profiles).unwrap().0.services.into_iter().map(|it| it.key).collect()
    };

    assert_eq!(keys(&[]), ["a"]);
    assert_eq!(keys(&["y"]), ["b"]);
}

#[test]
fn awaited_service_is_a_job_with_one_attempt_unless_it_asks_for_restarts() {
    for (keys, mode, condition, warnings) in [
        ("deploy: {update_config: {order: start-first}}", "ReplicatedJob", json!("none"), 0),
        ("restart: 'no'", "ReplicatedJob", json!("none"), 0),
        ("deploy: {mode: global}", "GlobalJob", json!("none"), 0),
        ("restart: on-failure, deploy: {mode: replicated-job}", "ReplicatedJob", json!("none"), 0),
        ("deploy: {restart_policy: {max_attempts: 2}}", "ReplicatedJob", Value::Null, 0),
        ("restart: on-failure", "ReplicatedJob", json!("on-failure"), 0),
        ("restart: always", "ReplicatedJob", json!("none"), 1),
    ] {
        let web = "web: {image: a, depends_on: {job: {condition: service_completed_successfully}}}";
        let project = read(&[("stack.yml", &format!("services: {{{web}, job: {{image: a, {keys}}}}}"))]);

        assert!(at(&project, "job", "/Mode")[mode].is_object(), "{keys}");
        assert_eq!(at(&project, "job", "/TaskTemplate/RestartPolicy/Condition"), condition, "{keys}");
        assert!(at(&project, "job", "/UpdateConfig").is_null(), "{keys}");
        assert!(at(&project, "web", "/Mode/Replicated").is_object(), "{keys}");
        assert_eq!(project.warnings.len(), warnings, "{keys}");
    }
}

#[test]
fn pre_start_steps_keep_their_order_across_files() {
    let base = "services: {a: {image: a, pre_start: [{command: up 'a b', user: root, working_dir: /app, \
                environment: [A=1, SHELL_SET, UNSET], per_replica: false}]}}";
    let project = read(&[("stack.yml", base), ("stack2.yml", "services: {a: {pre_start: [{image: b}]}}")]);

    let expected = json!([
        {"Command": ["up", "a b"], "User": "root", "WorkingDir": "/app", "Env": ["A=1", "SHELL_SET=yes"]},
        {"Image": "b:latest"},
    ]);
    assert_eq!(json!(project.services[0].pre_start), expected);
}

#[test]
fn pre_start_accepts_shell_operators_in_a_script_or_a_list() {
    let text = "services: {a: {image: a, pre_start: [{command: sh -c 'a && b'}, {command: [a, '|']}]}}";

    let expected = json!([{"Command": ["sh", "-c", "a && b"]}, {"Command": ["a", "|"]}]);
    assert_eq!(json!(read(&[("stack.yml", text)]).services[0].pre_start), expected);
}

#[test]
fn invalid_pre_start_step_is_rejected_at_its_line() {
    for (step, expected) in [
        ("{command: a, per_replica: true}", ".per_replica: this is not supported"),
        ("{comand: a}", ".comand: unknown key; did you mean command?"),
        ("{command: a && b}", ".command: `&&` needs a shell"),
        ("{user: a}", ": expected command or image"),
        ("migrate", ": expected a map"),
    ] {
        let error = rejected(&format!("services:\n  a:\n    image: a\n    pre_start:\n      - {step}"));
        assert!(error.starts_with(&format!("stack.yml:5: services.a.pre_start[0]{expected}")), "{error}");
    }
}

#[test]
fn bind_source_is_created_only_with_create_host_path() {
    let text = "services: {a: {image: a, volumes: ['/a:/a', {type: bind, source: /b, target: /b}, \
                {type: bind, source: /c, target: /c, bind: {create_host_path: true}}]}}";
    let project = read(&[("stack.yml", text)]);
    let creates =
        |index| at(&project, "a", &format!("{CONTAINER}/Mounts/{index}/BindOptions/CreateMountpoint"));
    assert_eq!([0, 1, 2].map(creates), [Value::Null, Value::Null, json!(true)]);
}

#[test]
fn env_files_do_not_leak_into_other_services() {
    let text = "services: {a: {image: a, env_file: [{path: a.env}]}, b: {image: b, environment: [TOKEN]}}";
    let project = read(&[("stack.yml", text), ("a.env", "TOKEN='x'")]);
    let env = |key| at(&project, key, &format!("{CONTAINER}/Env"));
    assert_eq!([env("a"), env("b")], [json!(["TOKEN=x"]), json!(["TOKEN"])]);
}

#[test]
fn lossy_values_and_shoal_extensions_cause_warnings() {
    for (key, expected) in [
        ("environment: {V: 1.10}", "environment.V: YAML reads this as a number"),
        ("secrets: [{source: s, mode: 440}]", "means 0670"),
        ("env_file: a.env", "the value of A keeps its quotes"),
        ("tmpfs: /run", "`docker stack deploy` ignores it"),
        ("ports: ['127.0.0.1:80:80']", "`docker stack deploy` ignores it"),
        ("volumes: ['/a:/a:old']", "unknown option \"old\""),
    ] {
        let text = format!("services: {{a: {{image: a, {key}}}}}\nsecrets: {{s: {{external: true}}}}");
        let warnings = read(&[("stack.yml", &text), ("a.env", "A=\"x\"")]).warnings;
        assert!(matches!(&warnings[..], [one] if one.contains(expected)), "{key}: {warnings:?}");
    }
}

#[test]
fn invalid_yaml_that_docker_accepts_has_the_same_value() {
    for (lines, expected) in [
        ("command: [\n      a,\n    ]", json!(["a"])),
        ("command: [a,#c\n      b]", json!(["a", "b"])),
        ("command: [\"é\"]# c", json!(["é"])),
        ("command: \"a\n    b\nc\"", json!(["a", "b", "c"])),
        ("command: ['a''\n\nb']", json!(["a'\nb"])),
        ("command: [\"é\", \"a\\'b\\\\'\\\"\"]", json!(["é", "a'b\\'\""])),
        ("command: [\n\ta,\n\t\"b\"\n\t]", json!(["a", "b"])),
        ("command: [-, a, -]", json!(["-", "a", "-"])),
        ("user: &k A\n    labels:\n      *k: b\n    command: a", json!(["a"])),
        ("command: !other a", json!(["a"])),
        ("command: a\n---\nother: [", json!(["a"])),
    ] {
        let project = read(&[("stack.yml", &format!("services:\n  a:\n    image: a\n    {lines}\n"))]);
        assert_eq!(at(&project, "a", &format!("{CONTAINER}/Args")), expected, "{lines}");
    }
    assert!(rejected("a: \"\\q\"").contains("stack.yml:1: while parsing a quoted scalar"));
    assert!(rejected("a:\n  b: \"c\nd: e\n").contains("stack.yml:2: "));
}

#[test]
fn other_notations_that_docker_accepts_give_the_same_spec() {
    let spec = |key: &str| {
        let text =
            format!("networks: {{unused: {{driver: bridge}}}}\nservices:\n  a:\n    image: a\n    {key}");
        read(&[("stack.yml", &text)]).services.remove(0).spec
    };
    for (key, usual) in [
        ("healthcheck: {retries: 3.0}", "healthcheck: {retries: 3}"),
        ("ports: [0120, {target: 0x51}]", "ports: [80, 81]"),
        ("ports: ['127.0.0.1::80']", "ports: [80]"),
        ("ports: [{target: 80, protocol: http}]", "ports: [80]"),
        ("volumes: [{type: tmpfs, source: '', target: /a}]", "volumes: [{type: tmpfs, target: /a}]"),
        ("credential_spec: {}", ""),
        ("user: |\n      é", "user: é"),
        ("user: |\n      a\n    tty: true", "user: \"a\\n\"\n    tty: true"),
    ] {
        assert_eq!(spec(key), spec(usual), "{key}");
    }
    let used = "networks: {default: {driver: bridge}}\nservices: {a: {image: a}}";
    assert!(rejected(used).contains("does not span nodes"));
    assert!(rejected("x-a:\n  b: [c]\n\td: e\n").contains("stack.yml:3: tabs"));
}

#[test]
fn invalid_values_that_docker_ignores_cause_warnings_and_have_no_effect() {
    let convert = |key: &str| {
        let service = format!("image: a, volumes: ['/a:/a'], {key}");
        read(&[("stack.yml", &format!("services: {{a: {{{service}}}}}\nsecrets: {{s: {{external: true}}}}"))])
    };
    for (key, without) in [
        ("shm_size: lots", ""),
        ("security_opt: ['seccomp:missing.json']", ""),
        ("security_opt: ['label:nested']", ""),
        ("tmpfs: '/run:size=50%'", ""),
        ("tmpfs: run", ""),
        ("tmpfs: /a", ""),
        ("secrets: [{source: s, other: 1}]", "secrets: [s]"),
        ("ports: [{target: 80, mode: other}]", "ports: [{target: 80}]"),
    ] {
        let project = convert(key);
        let warnings = &project.warnings;
        assert!(matches!(&warnings[..], [one] if one.contains("ignored, as in")), "{key}: {warnings:?}");
        assert_eq!(project.services[0].spec, convert(without).services[0].spec, "{key}");
    }
}

#[test]
fn excessive_expansion_or_nesting_is_rejected() {
    let lines = |count: usize, line: &dyn Fn(usize) -> String| {
        (1..=count).map(|n| line(n) + "\n").collect::<String>()
    };
    let services =
        |body: &str| format!("services:\n{}", lines(900, &|n| format!("  s{n}: {{image: a, {body}}}")));
    let large = "x".repeat(20_000);
    let variable = format!("V={large}");
    let doubled = lines(11, &|n| format!("x-{n}: &a{n} [*a{0}, *a{0}]", n - 1));
    let mounts = lines(900, &|n| format!("    - v:/{n}"));
    for (name, stack, other) in [
        ("aliases", format!("x-0: &a0 {large}\n{doubled}"), String::new()),
        ("variables", lines(900, &|n| format!("x-{n}: $V")), variable.clone()),
        ("variable files", String::new(), format!("{variable}\n{}", lines(900, &|n| format!("V{n}=$V")))),
        ("inherited variables", services("environment: [V]"), variable.clone()),
        ("env_file", services("env_file: .env"), variable),
        ("extends", format!("{}  base: {{user: {large}}}", services("extends: base")), String::new()),
        ("include", format!("include: [{}]", "other.yml,".repeat(900)), String::new()),
        ("port ranges", services("ports: [1-999]"), String::new()),
        (
            "volume options",
            format!(
                "volumes: {{v: {{labels: {{a: {large}}}}}}}\nservices:\n  a:\n    image: a\n    volumes:\n{mounts}"
            ),
            String::new(),
        ),
    ] {
        let files = [("stack.yml", &*stack), (".env", &other), ("other.yml", &format!("x-a: {large}"))];
        let error = try_read(&files, &[]).map(drop).expect_err(name);
        assert!(error.contains("expands to more than 16 MiB"), "{name}: {error}");
    }
    let nested = lines(3, &|n| format!("x-{n}: &a{n} {}*a{}{}", "[".repeat(30), n - 1, "]".repeat(30)));
    assert!(rejected(&format!("x-0: &a0 a\n{nested}")).contains("nested more than 64 levels deep"));
}

#[test]
fn errors_include_file_line_and_key() {
    for (text, expected) in [
        (
            "services:\n  web:\n    imgae: a",
            "stack.yml:3: services.web.imgae: unknown key; did you mean image?",
        ),
        (
            "services:\n  web:\n    image: a\n    image: b",
            "stack.yml:4: duplicate key \"image\", first defined on line 3",
        ),
        (
            "services:\n  web: {image: a, secrets: [x]}",
            "stack.yml:2: services.web.secrets[0]: x is not declared: add it to the top-level \
             secrets",
        ),
        (
            "services:\n  web: {image: '${V:?say it}'}",
            "stack.yml:2: services.web.image: required variable V is missing a value: say it",
        ),
        (
            "services:\n  web:\n    image: a\n    deploy:\n      replicas: many",
            "stack.yml:5: services.web.deploy.replicas: invalid value \"many\": expected an integer",
        ),
        ("services: {web: {build: .}}", "image is missing"),
        ("services: {web: {image: a, volumes: ['data:/x']}}", "volume data is not declared"),
        ("services: [a]", "expected a map"),
        ("a", "expected a map"),
        ("a: [", "stack.yml:"),
        ("secrets: {a: {}}", "exactly one of file, environment, content or external"),
    ] {
        let error = rejected(text);
        assert!(error.contains(expected), "{text}: {error}");
    }
    assert!(rejected(&"[".repeat(100_000)).contains("stack.yml:1: "));
    assert!(
        rejected(&format!("a: {}{}", "[".repeat(100), "]".repeat(100)))
            .contains("nested more than 64 levels deep")
    );
    let laughs: String = (1..40).map(|n| format!("x{n}: &a{n} [*a{0}, *a{0}, *a{0}]\n", n - 1)).collect();
    assert!(rejected(&format!("x0: &a0 [1]\n{laughs}")).contains("expands to more than 16 MiB"));
}

#[test]
fn printed_config_round_trips() {
    let text = "services: {web: {image: 'a:1', command: ['$$x', 'yes', '010', \"a\\nb\", ''], deploy: {replicas: 2}, \
                ports: [{target: 80}], networks: {n: }}}\nnetworks: {n: {}}\n";
    let (first, loaded) = try_read(&[("stack.yml", text)], &[]).unwrap();
    let printed = loaded.to_yaml();
    let (second, _) = try_read(&[("stack.yml", &printed)], &[]).unwrap();
    assert_eq!(first.services[0].spec, second.services[0].spec, "{printed}");
}

proptest! {
    #[test]
    fn arbitrary_key_and_value_do_not_panic(
        key in "[a-z_]{1,12}",
        value in "[\\[\\]{}:,&*!|>'\"a-z0-9$ .\n/-]{0,60}",
    ) {
        let text = format!("services:\n  web:\n    image: a\n    {key}: {value}\n");
        let _ = try_read(&[("stack.yml", &text)], &[]);
    }

    #[test]
    fn malformed_values_of_known_keys_do_not_panic(
        key in prop::sample::select(vec!["ports", "volumes", "deploy", "healthcheck", "secrets", "networks", "ulimits",
            "extra_hosts", "depends_on", "environment", "tmpfs", "gpus", "devices", "security_opt", "command", "env_file"]),
        value in prop::sample::select(vec!["1", "-1", "a:b:c:d", "[a]", "[[a]]", "{a: b}", "[{a: b}]", "{a: {b: [c]}}", "''",
            "[1-5:2]", "[99999]", "['::']", "['=']", "[{type: x, target: y}]", "[{source: q}]", "{a: {soft: 1}}"]),
    ) {
        let text = format!("services: {{web: {{image: a, {key}: {value}}}}}");
        let _ = try_read(&[("stack.yml", &text)], &[]);
    }

    /// Deletes or duplicates random byte ranges of a valid file.
    #[test]
    fn mutated_file_does_not_panic(cuts in prop::collection::vec((0usize..4_000, 0usize..4_000, 0usize..40), 1..6)) {
        let mut text = FULL_STACK_FILE.to_owned();
        for (at, from, length) in cuts {
            let (at, from) = (at % text.len(), from % text.len());
            let end = (from + length).min(text.len());
            let moved = text[from..end].to_owned();
            if from % 2 == 0 {
                text.replace_range(from..end, "");
            } else {
                text.insert_str(at, &moved);
            }
        }
        let dir = tempfile::tempdir().unwrap();
        fuzz(dir.path(), &[&text, FULL_STACK_FILE, "TAG=2"].join(FUZZ_SEPARATOR));
        fuzz(dir.path(), &text);
    }
}

/// A valid stack file that uses most features.
const FULL_STACK_FILE: &str = r#"
x-common: &common {image: "web:${TAG:-1}", restart: on-failure, stop_grace_period: 1m30s}
services:
  db:
    <<: *common
    command: ["sh", "-c", "echo $$HOME"]
    environment: {A: 1, B: null, C: "x y"}
    volumes: [data:/data:ro, {type: tmpfs, target: /t, tmpfs: {size: 64m}}, /run/x:/x]
    healthcheck: {test: [CMD, "true"], interval: 5s, retries: 3, start_period: 1m}
    secrets: [key, {source: other, target: o, uid: "1", mode: 0440}]
    ulimits: {nofile: {soft: 10, hard: 20}, nproc: 5}
    extra_hosts: ["a:10.0.0.1", "b=host-gateway"]
  web:
    image: web
    depends_on: {db: {condition: service_healthy}}
    ports: ["8080-8081:80-81", "127.0.0.1:53:53/udp", {target: 443, published: "8443", mode: host}]
    networks: {front: {aliases: [www]}, back: }
    configs: [{source: conf, target: /conf}]
    labels: [a=b, c]
    deploy:
      replicas: 3
      update_config: {order: start-first, failure_action: rollback, delay: 10s, max_failure_ratio: 0.1}
      resources: {limits: {cpus: "0.5", memory: 50M}, reservations: {devices: []}}
      placement: {constraints: [node.role == worker], preferences: [{spread: node.labels.zone}], max_replicas_per_node: 2}
      restart_policy: {condition: any, delay: 5s, max_attempts: 3, window: 2m}
networks: {front: {driver: overlay, attachable: true, ipam: {config: [{subnet: 10.5.0.0/24}]}}, back: {internal: true}}
volumes: {data: {driver: local, driver_opts: {type: none}}}
secrets: {key: {content: hunter2}, other: {external: true}}
configs: {conf: {content: "a: ${TAG:-1}\n"}}
"#;

#[test]
fn full_featured_stack_file_is_accepted() {
    let project = read(&[("stack.yml", FULL_STACK_FILE)]);
    assert_eq!(project.services.len(), 2);
}
