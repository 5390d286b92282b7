//! Tests of loading the configuration from flags, environment and file.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::Write as _;
use std::path::PathBuf;

use proptest::prelude::*;
use shoal_model::Availability;

use super::*;

const TOKEN: &str = "SWMTKN-1-3pu6hszjas19xyp7ghgosyx9k8atbfcr8p2is99znpy26u2lkl-7p73s1dx5in4tatdymyhg9hu2";

fn load(flags: &[&str], env: &[(&str, &str)], file: Option<&str>) -> Result<NodeConfig, ConfigError> {
    let mut written = tempfile::NamedTempFile::new().expect("tempfile");
    let mut args: Vec<OsString> = vec!["node".into()];
    if let Some(text) = file {
        written.write_all(text.as_bytes()).expect("write");
        args.extend(["--config".into(), written.path().into()]);
    }
    args.extend(flags.iter().map(OsString::from));
    let env = env.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
    NodeConfig::load(&args, &env)
}

fn rejection(flags: &[&str], env: &[(&str, &str)], file: Option<&str>) -> String {
    load(flags, env, file).expect_err("must be refused").to_string()
}

#[test]
fn empty_config_gives_documented_defaults() {
    let config = load(&[], &[], None).expect("valid");
    assert_eq!(config, NodeConfig::default());
    assert_eq!(config.listen.to_string(), "0.0.0.0:2377");
    assert_eq!(config.api[0].to_string(), "unix:///run/shoal/shoal.sock");
    assert_eq!(config.engine.to_string(), "unix:///var/run/docker.sock");
}

#[test]
fn default_cluster_socket_is_next_to_the_api_socket_or_in_the_data_dir() {
    let (tls, private) = ("--api-ca /a --api-cert /b --api-key /c", Some("/var/lib/shoal/cluster.sock"));
    for (flags, expected) in [
        (String::new(), Some("/run/shoal/cluster.sock")),
        ("--api unix:///run/a.sock".into(), Some("/run/a.sock.cluster")),
        ("--api unix:///run/shoal.sock --api unix:///run/cluster.sock".into(), private),
        (format!("--api unix:///{}", "x".repeat(95)), private),
        (format!("--api tcp://0.0.0.0:2376 {tls}"), private),
        (format!("--cluster-api tcp://0.0.0.0:3376 {tls}"), private),
        ("--cluster-api unix:///run/all.sock".into(), None),
    ] {
        let config = load(&flags.split_whitespace().collect::<Vec<_>>(), &[], None).expect("valid");
        assert_eq!(config.default_cluster_socket(), expected.map(PathBuf::from), "{flags}");
    }
}

#[test]
fn consul_api_requires_tls_beyond_loopback() {
    let local = load(&["--consul-listen", "[::1]:1", "--consul-dns", "0.0.0.0:2"], &[], None).expect("valid");
    assert_eq!((local.consul_listen[0].port(), local.consul_dns[0].port(), local.consul_tls), (1, 2, None));
    let flags = ["--consul-listen", "0.0.0.0:8501", "--api-cert", "/c", "--api-key", "/k", "--api-ca", "/a"];
    assert!(rejection(&flags[..2], &[], None).contains("--api-cert"));
    assert!(rejection(&flags[..4], &[], None).contains("--api-key"));
    let remote = load(&flags[..6], &[], None).expect("valid");
    assert_eq!(remote.consul_tls, Some(ConsulTls { cert: "/c".into(), key: "/k".into() }));
    assert_eq!(remote.api_tls, None);
    // The Consul API does not verify client certificates, so a CA must not appear to protect it.
    assert!(rejection(&flags, &[], None).contains("--api-ca"));
}

#[test]
fn flags_override_environment_which_overrides_file() {
    let file = "listen = \"10.0.0.1:1\"\nname = \"file\"\nlog-level = \"warn\"\n";
    let env = [("SHOAL_LISTEN", "10.0.0.2:2"), ("SHOAL_NAME", "env")];
    let config = load(&["--listen", "10.0.0.3:3"], &env, Some(file)).expect("valid");
    assert_eq!(config.listen.to_string(), "10.0.0.3:3");
    assert_eq!(config.name.as_deref(), Some("env"));
    assert_eq!(config.log_level, "warn".parse().unwrap());
}

#[test]
fn config_read_error_is_transient_only_for_disk_failures() {
    // Reading address 0 of `/proc/self/mem` fails with EIO, like a bad disk.
    let error = load(&["--config", "/proc/self/mem"], &[], None).expect_err("unreadable");
    assert!(error.is_transient(), "{error}");
    for path in ["/no/such/file", "/proc"] {
        let error = load(&["--config", path], &[], None).expect_err("unreadable");
        assert!(!error.is_transient(), "{error}");
    }
    assert!(!load(&["--listen", "x"], &[], None).expect_err("refused").is_transient());
}

#[test]
fn settings_can_be_set_in_file() {
    let file = format!(
        r#"
data-dir = "/srv/shoal"
listen = "[::]:2400"
advertise = "10.0.0.7"
api = ["unix:///run/a.sock", "tcp://10.0.0.7:2376"]
api-ca = "/etc/ca.pem"
api-cert = "/etc/cert.pem"
api-key = "/etc/key.pem"
engine = "process"
metrics = "127.0.0.1:9421"
init = false
join = "{TOKEN}@10.0.0.1:2377,manager.example:2377"
force-new-cluster = false
availability = "drain"
name = "seven"
log-format = "json"
log-level = "info,shoal_net=debug"
[label]
zone = "a"
disk = "ssd"
"#
    );
    let config = load(&[], &[], Some(&file)).expect("valid");
    assert_eq!(config.advertise.map(|a| a.to_string()).as_deref(), Some("10.0.0.7:2400"));
    assert_eq!(config.api.len(), 2);
    assert_eq!(config.api_tls.map(|tls| tls.key), Some(PathBuf::from("/etc/key.pem")));
    assert_eq!(config.engine, Engine::Process);
    assert_eq!(config.availability, Availability::Drain);
    assert_eq!(config.labels.get("zone").map(String::as_str), Some("a"));
    let Start::Join(target) = config.start else { panic!("joins") };
    assert_eq!(target.token, TOKEN);
    assert_eq!(target.remotes, ["10.0.0.1:2377", "manager.example:2377"]);
}

#[test]
fn environment_lists_are_split_at_commas() {
    let env = [("SHOAL_LABEL", "a=1, b=2"), ("SHOAL_API", "unix:///a,unix:///b"), ("SHOAL_INIT", "1")];
    let config = load(&[], &env, None).expect("valid");
    assert_eq!((config.labels.len(), config.api.len()), (2, 2));
    assert_eq!(config.start, Start::Init);
}

#[test]
fn flag_can_disable_switch_set_in_file() {
    let config = load(&["--init=false"], &[], Some("init = true\n")).expect("valid");
    assert_eq!(config.start, Start::Idle);
}

#[test]
fn unknown_setting_is_rejected_with_suggestion() {
    let error = rejection(&[], &[], Some("# a comment\nlisten = \"0.0.0.0:1\"\nadvertize = \"1.2.3.4\"\n"));
    assert!(error.contains(":3 advertize: unknown setting; did you mean advertise?"), "{error}");
    let error = rejection(&[], &[("SHOAL_LISTN", "x")], None);
    assert!(error.contains("SHOAL_LISTN: unknown setting; did you mean SHOAL_LISTEN?"), "{error}");
    let error = rejection(&["--lisen", "x"], &[], None);
    assert!(error.contains("--lisen") && error.contains("--listen"), "{error}");
}

#[test]
fn cli_variables_are_ignored_by_daemon() {
    load(&[], &[("SHOAL_HOST", "unix:///x"), ("PATH", "/bin")], None).expect("valid");
}

#[test]
fn invalid_value_error_has_source_and_remedy() {
    for (flags, env, file, source, remedy) in [
        (&["--listen", "here"][..], &[][..], None, "--listen: ", "an IP address and a port"),
        (&["--listen", "1.2.3.4:0"], &[], None, "--listen: ", "specify the port"),
        (&["--advertise", "0.0.0.0"], &[], None, "--advertise: ", "that other nodes can reach"),
        (&["--api", "http://x"], &[], None, "--api: ", "unix://PATH or tcp://"),
        (&["--api", "unix://run/x"], &[], None, "--api: ", "three slashes"),
        (&["--api", "unix:///x", "--api", "unix:///x"], &[], None, "--api: ", "specify it only once"),
        (&["--api", "tcp://0.0.0.0:2376"], &[], None, "--api: ", "--api-ca"),
        (&["--api-ca", "/x"], &[], None, "--api-ca: ", "--api tcp://"),
        (&["--cluster-api", "tcp://0.0.0.0:3376"], &[], None, "--cluster-api: ", "--api-ca"),
        (&["--cluster-api", "unix:///run/shoal/shoal.sock"], &[], None, "--cluster-api: ", "only once"),
        (&["--engine", "podman"], &[], None, "--engine: ", "or process"),
        (&["--label", "=x"], &[], None, "--label: ", "K=V"),
        (&["--name", "a b"], &[], None, "--name: ", "letters"),
        (&[], &[("SHOAL_AVAILABILITY", "on")], None, "SHOAL_AVAILABILITY: ", "active, pause or drain"),
        (&[], &[("SHOAL_INIT", "maybe")], None, "SHOAL_INIT: ", "true or false"),
        (&[], &[("SHOAL_LOG_LEVEL", "loud=very")], None, "SHOAL_LOG_LEVEL: ", "error, warn, info"),
        (&[], &[], Some("\nlog-format = \"xml\""), ":2 log-format: ", "text or json"),
        (&[], &[], Some("init = \"yes\""), ":1 init: ", "true or false"),
        (&[], &[], Some("listen = 2377"), ":1 listen: ", "a string"),
        (&[], &[], Some("api = [1]"), ":1 api: ", "array of strings"),
        (&[], &[], Some("label = 3"), ":1 label: ", "a table of strings"),
        (&[], &[], Some("[label]\nzone = 3"), ":2 label: ", "strings as values"),
        (&[], &[], Some("listen = \n"), ":1: ", "not valid TOML"),
    ] {
        let error = rejection(flags, env, file);
        assert!(error.contains(source) && error.contains(remedy), "{flags:?} {env:?} {file:?}: {error}");
    }
}

#[test]
fn missing_file_error_names_path() {
    let error = rejection(&["--config", "/nowhere/shoal.toml"], &[], None);
    assert!(error.contains("/nowhere/shoal.toml") && error.contains("--config"), "{error}");
}

#[test]
fn init_flag_conflicts_with_join_variable() {
    let error = rejection(&["--init"], &[("SHOAL_JOIN", &format!("{TOKEN}@10.0.0.1:2377"))], None);
    assert!(error.contains("--init and SHOAL_JOIN are mutually exclusive"), "{error}");
    assert!(!error.contains("3pu6"), "{error}");
}

#[test]
fn join_token_never_appears_in_errors() {
    let secret = "7p73s1dx5in4tatdymyhg9hu2";
    let with = |tail: &str| format!("{TOKEN}{tail}");
    for (flags, env, file) in [
        (vec!["--join".to_owned(), with("")], None, None),
        (vec!["--join".to_owned(), with("@nowhere")], None, None),
        (vec!["--join".to_owned(), with("x@10.0.0.1:2377")], None, None),
        (vec![with("@10.0.0.1:2377")], None, None),
        (vec![format!("--jion={TOKEN}")], None, None),
        (vec![format!("--listen={TOKEN}")], None, None),
        (vec![], Some(with(":10.0.0.1")), None),
        (vec![], None, Some(format!("join = \"{TOKEN}\" trailing"))),
        (vec![], None, Some(format!("join = [\"{TOKEN}\"]"))),
        (vec![], None, Some(format!("api = \"{TOKEN}\""))),
    ] {
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        let env: Vec<(&str, &str)> = env.iter().map(|v: &String| ("SHOAL_JOIN", v.as_str())).collect();
        let error = load(&flags, &env, file.as_deref()).expect_err("refused");
        assert!(!error.to_string().contains(secret), "{error}");
        assert!(
            !format!("{error:?}").contains(secret) || matches!(error, ConfigError::CommandLine(_)),
            "{error}"
        );
    }
    let config = load(&["--join", &with("@10.0.0.1:2377")], &[], None).expect("valid");
    assert!(!format!("{config:?}").contains(secret));
}

#[test]
fn help_lists_flag_and_variable_of_every_setting() {
    let help = command().render_long_help().to_string();
    let help = help.split_whitespace().collect::<Vec<_>>().join(" ");
    for (name, variable) in node_config::documented_names() {
        assert!(
            help.contains(&format!("--{name}")) && help.contains(&format!("[env: {variable}]")),
            "{name}"
        );
    }
}

#[test]
fn help_describes_the_socket_relay() {
    assert!(command().render_long_help().to_string().contains("node docker-socket"));
}

#[test]
fn docs_list_flag_variable_and_key_of_every_setting() {
    let page = include_str!("../../../docs/reference/configuration.md");
    for (name, variable) in node_config::documented_names() {
        let row = format!("| `--{name}` | `{variable}` | `{name}` |");
        assert!(page.contains(&row), "docs/reference/configuration.md lacks the row {row}");
    }
}

proptest! {
    #[test]
    fn arbitrary_file_does_not_panic(text in "\\PC{0,200}") {
        let _ = file::parse(&PathBuf::from("x.toml"), &text);
    }

    #[test]
    fn arbitrary_value_does_not_panic(text: String) {
        let _ = (values::addr(&text), values::api(&text), values::engine(&text), values::join(&text));
        let _ = (values::label(&text), values::name(&text), values::switch(&text));
        let _ = values::advertise(&text, NodeConfig::default().listen);
    }

    #[test]
    fn highest_precedence_source_wins(flag in prop::option::of(1u16..), env in prop::option::of(1u16..), file in prop::option::of(1u16..)) {
        let addr = |port: u16| format!("10.0.0.1:{port}");
        let flags = flag.map(|p| format!("--listen={}", addr(p)));
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        let variable = env.map(addr);
        let variable: Vec<(&str, &str)> = variable.iter().map(|v| ("SHOAL_LISTEN", v.as_str())).collect();
        let text = file.map(|p| format!("listen = \"{}\"", addr(p)));
        let config = load(&flags, &variable, text.as_deref()).expect("valid");
        prop_assert_eq!(config.listen.port(), flag.or(env).or(file).unwrap_or(2377));
    }

    #[test]
    fn labels_round_trip_through_every_source(labels in prop::collection::btree_map("[a-z]{1,8}", "[a-z0-9]{0,8}", 0..5)) {
        let pairs: Vec<String> = labels.iter().map(|(k, v)| format!("{k}={v}")).collect();
        let flags: Vec<String> = pairs.iter().map(|p| format!("--label={p}")).collect();
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        let joined = pairs.join(",");
        let table: String = labels.iter().map(|(k, v)| format!("{k} = \"{v}\"\n")).collect();
        let none: BTreeMap<String, String> = BTreeMap::new();
        prop_assert_eq!(&load(&flags, &[], None).map_or_else(|_| none.clone(), |c| c.labels), &labels);
        prop_assert_eq!(&load(&[], &[("SHOAL_LABEL", &joined)], None).map_or_else(|_| none.clone(), |c| c.labels), &labels);
        let file = format!("[label]\n{table}");
        prop_assert_eq!(&load(&[], &[], Some(&file)).map_or(none, |c| c.labels), &labels);
    }
}
