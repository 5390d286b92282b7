//! Tests for the Compose dialect. The expected values follow `docker compose config`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde_json::{Value, json};

use super::load::load_in;
use super::testing::{compose_project, directory};
use super::*;

fn sources() -> Sources {
    Sources { dialect: Dialect::Compose, ..Sources::default() }
}

fn read(text: &str) -> Project {
    compose_project("app", &[("compose.yaml", text)]).0
}

fn errors(text: &str) -> Vec<ComposeError> {
    let dir = directory(&[("compose.yaml", text)]);
    project(&mut load_in(dir.path(), &sources()).unwrap(), "app", &BTreeSet::new()).unwrap_err().0
}

fn named<'a>(project: &'a Project, key: &str) -> &'a Service {
    project.services.iter().find(|service| service.key == key).unwrap()
}

fn spec(project: &Project, key: &str) -> Value {
    json!(named(project, key).spec)
}

fn task(project: &Project, key: &str) -> Value {
    spec(project, key)["TaskTemplate"].take()
}

fn container(project: &Project, key: &str) -> Value {
    task(project, key)["ContainerSpec"].take()
}

#[test]
fn project_is_found_from_a_subdirectory_with_its_override() {
    let dir = directory(&[
        ("My.Shop/docker-compose.yml", "services: {web: {image: a}}"),
        ("My.Shop/compose.override.yaml", "services: {web: {image: '$COMPOSE_PROJECT_NAME-$TAG'}}"),
        ("My.Shop/.env", "TAG=1\nTAG=2"),
        ("My.Shop/src/.env/python", ""),
    ]);

    let loaded = load_in(&dir.path().join("My.Shop/src"), &sources()).unwrap();

    assert_eq!(loaded.name().unwrap(), "myshop");
    assert_eq!(loaded.files().len(), 3);
    assert!(loaded.to_yaml().contains("myshop-2"));
}

#[test]
fn env_file_selects_files_profiles_and_the_own_name() {
    let dir = directory(&[
        (".env", "COMPOSE_FILE=other.yaml\nCOMPOSE_PROFILES=extra\nCOMPOSE_PROJECT_NAME=shop"),
        ("other.yaml", "name: unused\nservices: {web: {image: $COMPOSE_PROJECT_NAME, profiles: [extra]}}"),
    ]);

    let mut loaded = load_in(dir.path(), &Sources { name: Some("staging".into()), ..sources() }).unwrap();

    assert_eq!([loaded.name().unwrap(), loaded.own_name().unwrap()], ["staging", "shop"]);
    assert_eq!(
        project(&mut loaded, "staging", &BTreeSet::new()).unwrap().services[0].image(),
        "staging:latest"
    );
}

#[test]
fn variables_have_the_values_that_compose_gives_them() {
    let text = "services: {web: {image: a, env_file: [one, two], environment: \
                {OWN: o, PWD: '', NESTED: '${NO:-$A$$}', JSON: '${A:-{a}}', FORMAT: '{{.X}}'}}}";
    let one = "\u{feff}export A=3\r\nB=\"$A $OWN\" # note\r\nC=1\r\nC: 'a\\'b'\r\n";

    let (project, _) =
        compose_project("app", &[("compose.yaml", text), (".env", "A=2"), ("one", one), ("two", "D=$C")]);

    let format = r#"FORMAT={{"{{"}}.X}}"#;
    let expected = ["A=3", "B=2 o", "C=a'b", "D=a'b", format, "JSON=2", "NESTED=2$", "OWN=o", "PWD="];
    assert_eq!(container(&project, "web")["Env"], json!(expected));
    assert!(project.warnings.is_empty());
}

#[test]
fn override_is_merged_by_the_rules_of_compose() {
    let base = "
services:
  web: {build: ./web, command: run, ports: ['127.0.0.1:80:80'], extra_hosts: {a: 10.0.0.1}}
networks: {default: {driver: bridge, internal: true}}";
    let over = "
services:
  web: {build: {target: dev}, command: null, ports: ['[::1]:80:80'], extra_hosts: ['b:10.0.0.2']}
networks: {default: {attachable: true}}";

    let (project, dir) = compose_project("app", &[("compose.yaml", base), ("compose.override.yaml", over)]);

    let (web, network) = (named(&project, "web"), project.networks[0].body.as_ref().unwrap());
    assert_eq!(Path::new(&web.build.as_ref().unwrap().context), dir.path().join("web"));
    assert_eq!(web.spec.labels()["shoal.publish.80/tcp"], "127.0.0.1,::1");
    assert_eq!(container(&project, "web")["Args"], Value::Null);
    assert_eq!(container(&project, "web")["Hosts"], json!(["10.0.0.1 a", "10.0.0.2 b"]));
    assert_eq!((network.driver.as_deref(), network.internal), (Some("overlay"), Some(true)));
}

#[test]
fn included_project_has_its_own_directory_and_variables() {
    let included = "services: {db: {build: {}, environment: [A, B], volumes: ['./data:/data']}}";
    let (project, dir) = compose_project(
        "app",
        &[
            ("compose.yaml", "include: [db/compose.yaml]\nservices: {web: {image: a, environment: [B]}}"),
            (".env", "A=outer"),
            ("db/compose.yaml", included),
            ("db/.env", "A=inner\nB=inner"),
        ],
    );

    let db = named(&project, "db");
    assert_eq!(Path::new(&db.build.as_ref().unwrap().context), dir.path().join("db"));
    assert_eq!(db.project_mounts[0].path, "db/data");
    assert_eq!(container(&project, "db")["Env"], json!(["A=outer", "B=inner"]));
    assert_eq!(container(&project, "web")["Env"], json!(["B"]));
}

#[test]
fn local_paths_become_project_mounts_and_others_stay_in_the_spec() {
    let project = read(
        "
services:
  web:
    image: a
    volumes: [./old:/app, .:/app/, '${PWD}/a/../conf:/conf:ro', ../up:/up, bound:/bound, /srv/x:/x]
volumes: {bound: {driver_opts: {type: none, o: bind, device: ./data}}}",
    );

    let mounts = named(&project, "web").project_mounts.iter();
    let mounts: Vec<_> = mounts.map(|it| (it.path.as_str(), it.target.as_str(), it.read_only)).collect();
    assert_eq!(
        mounts,
        [(".", "/app", false), ("conf", "/conf", true), ("../up", "/up", false), ("data", "/bound", false)]
    );

    let bind = json!({"Type": "bind", "Source": "/srv/x", "Target": "/x", "BindOptions": {"CreateMountpoint": true}});
    assert_eq!(container(&project, "web")["Mounts"], json!([bind]));
    let rejection = named(&project, "web").rejection("Spec.TaskTemplate.ContainerSpec.Mounts.0.Source: no");
    assert_eq!(rejection.path, "services.web.volumes[5]");
}

#[test]
fn drive_letter_is_part_of_the_source() {
    assert_eq!(resolve::mount_parts(r"C:\app:/app:ro"), [r"C:\app", "/app", "ro"]);
    assert_eq!(resolve::mount_parts("c:/app:ro"), ["c", "/app", "ro"]);
    assert!(
        errors(r"services: {web: {image: a, volumes: ['Q:\x:/x']}}")[0].problem.contains("relative path")
    );
}

#[test]
fn built_image_is_shared_and_build_secrets_are_not_deployed() {
    let project = read(
        "
services:
  web: {image: shop, build: {args: [A=1, UNSET], secrets: [{source: token, target: npm}]}}
  worker: {image: 'shop:latest'}
  other: {build: 'https://example.com/a.git#main'}
secrets: {token: {file: token}, unused: {environment: UNSET}}",
    );

    let build = named(&project, "web").build.as_ref().unwrap();
    assert_eq!(build.args, BTreeMap::from([("A".into(), "1".into())]));
    assert_eq!(build.secrets[0].id, "npm");
    assert_eq!(named(&project, "worker").build.as_ref(), Some(build));
    assert_eq!(named(&project, "other").image(), "app-other:latest");
    assert_eq!(named(&project, "other").build.as_ref().unwrap().context, "https://example.com/a.git#main");
    assert!(project.contents.is_empty());
}

#[test]
fn container_names_and_links_become_aliases() {
    let project =
        read("services: {web: {image: a, links: ['db:mysql']}, db: {image: a, container_name: main}}");

    assert_eq!(task(&project, "db")["Networks"][0]["Aliases"], json!(["db", "main", "mysql"]));
    assert_eq!(task(&project, "web")["Networks"][0]["Aliases"], json!(["web", "app-web-1"]));
    assert_eq!(named(&project, "web").needs["db"], Condition::Started);
    assert_eq!(spec(&project, "db")["Labels"]["shoal.dns.own-address"], "true");

    let ambiguous = "services: {a: {image: a, links: ['b:peer']}, b: {image: a, links: ['a:peer']}}";
    assert!(errors(ambiguous)[0].problem.starts_with("peer is also a name of service b"));
}

#[test]
fn classic_variables_become_placement() {
    let project = read(
        "
services:
  web: {image: a, environment: [A=1, 'constraint:disk==~ssd*', 'affinity:container==main']}
  db: {image: a, container_name: main}",
    );

    let labels = &spec(&project, "web")["Labels"];
    assert_eq!(labels["shoal.placement.constraint"], "disk==~ssd*");
    assert_eq!(labels["shoal.placement.affinity"], "service==app_db");
    assert_eq!(container(&project, "web")["Env"], json!(["A=1"]));
}

#[test]
fn loopback_port_never_becomes_public() {
    let project = read("services: {web: {image: a, ports: ['127.0.0.1::80', {target: 81, host_ip: '::1'}]}}");
    assert_eq!(spec(&project, "web")["EndpointSpec"], json!({}));
    assert_eq!(project.warnings.len(), 2);

    let by_network = "services: {web: {image: a, ports: ['80:80']}}
networks: {default: {driver_opts: {com.docker.network.bridge.host_binding_ipv4: 127.0.0.1}}}";
    assert!(errors(by_network)[0].problem.contains("each entry of ports"));
}

#[test]
fn commands_are_split_like_compose() {
    let project = read(r#"services: {web: {image: a, entrypoint: '', command: 'a #b "c\nd" $$(e f) 2>g'}}"#);

    assert_eq!(container(&project, "web")["Command"], json!([""]));
    assert_eq!(container(&project, "web")["Args"], json!(["a", "#b", "c\nd", "$(e f)"]));
    assert!(project.warnings[0].contains("sh -c"));
}

#[test]
fn only_checked_services_without_data_start_first() {
    let mut project = read(
        "
x-checked: &checked {image: a, healthcheck: {test: 'true'}}
services:
  web: {<<: *checked, depends_on: {job: {condition: service_completed_successfully}}}
  checked-by-image: {image: a}
  unchecked: {image: a}
  data: {<<: *checked, volumes: [/data]}
  data-in-image: *checked
  host: {<<: *checked, network_mode: host}
  explicit: {<<: *checked, deploy: {update_config: {parallelism: 2}}}
  job: *checked",
    );

    project.apply_defaults(&BTreeMap::from([
        ("checked-by-image".into(), ImageFacts { has_healthcheck: true, volumes: Vec::new() }),
        ("data-in-image".into(), ImageFacts { has_healthcheck: true, volumes: vec!["/data".into()] }),
    ]));

    let first = project.services.iter().filter(|it| json!(it.spec)["UpdateConfig"]["Order"] == "start-first");
    assert_eq!(first.map(|it| it.key.as_str()).collect::<Vec<_>>(), ["web", "checked-by-image"]);
    assert_eq!(spec(&project, "web")["UpdateConfig"]["FailureAction"], "rollback");
    assert_eq!(task(&project, "web")["RestartPolicy"]["Condition"], "on-failure");
    assert_eq!(task(&project, "job")["RestartPolicy"]["Condition"], "none");
}

#[test]
fn service_in_the_network_of_another_has_none_and_depends_on_it() {
    let project = read(
        "services:
  vpn: {image: a, networks: {default: {ipv4_address: 172.20.0.5}}, deploy: {labels: {team: a}}}
  app: {image: a, network_mode: 'service:vpn', deploy: {labels: {team: a}}}
  helper: {image: a, network_mode: 'service:app'}",
    );

    assert_eq!(spec(&project, "vpn")["Labels"]["shoal.network.addresses"], "172.20.0.5");
    for key in ["app", "helper"] {
        assert_eq!(spec(&project, key)["Labels"]["shoal.network.owner"], "app_vpn");
        assert!(named(&project, key).spec.networks().is_empty());
        assert_eq!(named(&project, key).needs, [("vpn".to_owned(), Condition::Started)].into());
    }
}

#[test]
fn network_of_a_missing_or_global_service_or_of_a_cycle_is_rejected() {
    for (other, expected) in [
        ("c: {image: a}", "b is not defined"),
        ("b: {image: a, deploy: {mode: global}}", "b is global"),
        ("b: {image: a, network_mode: 'service:a'}", "its own network"),
    ] {
        let found = errors(&format!("services: {{a: {{image: a, network_mode: 'service:b'}}, {other}}}"));
        assert!(found[0].to_string().contains(expected), "{found:?}");
    }
}

#[test]
fn all_errors_are_reported_once_with_their_lines() {
    let found = errors(
        "services:
  web:
    image: a
    runtime: nvidia
    volumes_from: [db]
    ports: [http]
    networks: {lan: {ipv6_address: 'fd00::2'}}
    volumes: [data:/data]
  db:
    imag: a
    network_mode: container:web
volumes: {data: {drive: local}}
networks: {lan: {driver: macvlan}}",
    );

    let lines: Vec<_> = found.iter().map(|error| error.location.line).collect();
    assert_eq!(lines, [4, 5, 6, 7, 10, 11, 12, 13], "{found:#?}");
    assert_eq!(
        found[1].to_string(),
        "compose.yaml:5: services.web.volumes_from[0]: this is not supported in a cluster: mount the same \
         named volumes in both services"
    );
}

#[test]
fn errors_of_every_stage_and_depth_are_reported_together() {
    let text = "include: [missing.yaml] # error
servces: {} # error
volums: {} # error
configs: [a] # error
services:
  web:
    image: a
    image: b # error
    <<: text # error
    user: ${USER_ID:?} # error
    profiles: {a: b} # error
    ports:
      - ${PORT:?} # error
      - http # error
      - 80
      - https # error
    deploy:
      replicas: many # error
      resources:
        limit: {} # error
        reservation: {} # error
    volumes:
      - type: volume
        target: /data
        readonly: true # error
        sorce: data # error
    depends_on: [one] # error
  worker:
    extends: nothing # error
    tty: maybe # error
  db:
    image: a
    depends_on: [two] # error
networks:
  lan:
    internal: maybe # error
    drive: bridge # error";

    let found = errors(text);

    let marked = text.lines().zip(1..).filter(|(line, _)| line.ends_with("# error"));
    let expected: Vec<usize> = marked.map(|(_, number)| number).collect();
    assert_eq!(Vec::from_iter(found.iter().map(|error| error.location.line)), expected, "{found:#?}");
    assert!(found.iter().any(|error| error.path == "services.web.ports[3]"));
}

#[test]
fn error_in_an_anchor_fails_an_otherwise_valid_project_once() {
    let found = errors("services:\n  a: &base {image: a, user: '${USER_ID:?}'}\n  b: *base");

    assert_eq!(found.len(), 1, "{found:#?}");
}

#[test]
fn forbidden_host_access_is_an_error() {
    let project = read("services: {web: {image: a, privileged: true, pid: host}}");

    let found = project.services[0].forbidden_host_access(&["pid"]);

    assert_eq!(found.iter().map(|it| it.path.as_str()).collect::<Vec<_>>(), ["services.web.privileged"]);
}

#[test]
fn volumes_from_shares_the_listed_mounts() {
    let project = read(
        "
services:
  web: {image: a, volumes_from: ['php:ro'], volumes: [./own:/conf]}
  php: {image: a, volumes: [data:/data, ./src:/src, ./conf:/conf]}
volumes: {data: {}}",
    );

    let mounts = named(&project, "web").project_mounts.iter().map(|it| (it.path.as_str(), it.read_only));
    assert_eq!(mounts.collect::<Vec<_>>(), [("own", false), ("src", true)]);
    let data = &container(&project, "web")["Mounts"][0];
    assert_eq!((&data["Source"], &data["ReadOnly"]), (&json!("app_data"), &json!(true)));

    let anonymous = "services: {a: {image: a, volumes_from: [b]}, b: {image: a, volumes: [/data]}}";
    assert!(errors(anonymous)[0].problem.contains("named volumes"));
}

#[test]
fn documents_are_merged_and_keep_their_line_numbers() {
    let found =
        errors("# c\n---\nservices: {web: {image: a}}\n---\nservices: {web: {depends_on: [db]}}\n---");

    assert_eq!((found.len(), found[0].location.line), (1, 5));
    assert!(found[0].problem.starts_with("service db is not defined"));
}

#[test]
fn two_files_can_extend_each_other() {
    let (project, _) = compose_project(
        "app",
        &[
            ("compose.yaml", "services: {a: {extends: {file: sub/b.yaml, service: b}}, c: {image: c}}"),
            (
                "sub/b.yaml",
                "services: {b: {extends: {file: ../compose.yaml, service: c}, volumes: [./x:/x]}}",
            ),
        ],
    );

    assert_eq!(named(&project, "a").image(), "c:latest");
    assert_eq!(named(&project, "a").project_mounts[0].path, "sub/x");
}

#[test]
fn restart_policy_accepts_the_values_of_restart() {
    let project = read("services: {web: {image: a, deploy: {restart_policy: {condition: unless-stopped}}}}");

    assert_eq!(task(&project, "web")["RestartPolicy"]["Condition"], "any");
}

#[test]
fn config_directory_and_empty_secret_become_project_files() {
    let text = "
services: {web: {image: a, configs: [sites, plain], secrets: [empty, keys]}}
configs: {sites: {file: dir}, plain: {file: dir/a}}
secrets: {empty: {file: empty}, keys: {file: dir}}";

    let (project, _) = compose_project("app", &[("compose.yaml", text), ("dir/a", "a"), ("empty", "")]);

    let mounts =
        named(&project, "web").project_mounts.iter().map(|it| (it.path.as_str(), it.target.as_str()));
    assert_eq!(Vec::from_iter(mounts), [("empty", "/run/secrets/empty"), ("dir", "/sites")]);
    assert_eq!(Vec::from_iter(project.contents.iter().map(|it| it.key.as_str())), ["keys", "plain"]);
}

#[test]
fn restart_with_a_dependency_causes_a_warning() {
    let project = read("services: {web: {image: a, depends_on: {db: {restart: true}}}, db: {image: a}}");

    assert!(project.warnings[0].contains("does not restart"));
}
