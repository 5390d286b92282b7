use proptest::prelude::*;

use std::sync::Arc;

use super::*;
use crate::objects::{ContentId, ServiceId, Slot, TaskId};

fn task() -> Task {
    Task::new(TaskId::from_u128(7), ServiceId::from_u128(3), "web", Slot::Replica(1), Arc::default())
}

fn facts(id: NodeId) -> NodeAttributes<'static> {
    NodeAttributes { id, hostname: "host", os: "linux", architecture: "x86_64" }
}

fn labels() -> BTreeMap<String, String> {
    BTreeMap::from([("tier".to_owned(), "front".to_owned()), ("a.b".into(), "c".into())])
}

fn expand(text: &str) -> Result<String, TemplateError> {
    expand_for(&task(), text)
}

fn expand_for(task: &Task, text: &str) -> Result<String, TemplateError> {
    let labels = labels();
    let data = Expansion::new(task, &facts(NodeId::from_u128(5)), &labels);
    eval::expand(text, &data, None, TEMPLATE_BYTES_MAX, &mut Budget::new(CONTAINER_BUDGET))
}

fn file(kind: ContentKind, target: &str, data: &str, is_template: bool) -> (TaskFile, bool) {
    let (content, name) = (ContentId::from_u128(1), format!("the-{target}"));
    let grant = Grant { kind, content, name, target: target.to_owned(), uid: 0, gid: 0, mode: 0o444 };
    (TaskFile { grant, data: Secret(data.into()) }, is_template)
}

fn expand_files(env: &str, files: Vec<(TaskFile, bool)>) -> Result<Vec<TaskFile>, (String, TemplateError)> {
    Expansion::new(&task(), &facts(NodeId::from_u128(5)), &labels()).files(&[env.to_owned()], files)
}

fn expand_container(
    change: impl FnOnce(&mut ContainerSpec),
) -> Result<ContainerSpec, (String, TemplateError)> {
    let mut task = task();
    change(&mut Arc::make_mut(&mut task.spec).container);
    Expansion::new(&task, &facts(NodeId::from_u128(5)), &labels()).container()
}

#[test]
fn every_documented_placeholder_is_expanded() {
    let (task, node) = (task(), NodeId::from_u128(5));
    let expand = |text: &str| expand(text).unwrap();
    assert_eq!(expand("{{.Service.ID}}"), task.service_id.to_string());
    assert_eq!(expand("a{{ .Service.Name }}b{{.Task.Slot}}"), "awebb1");
    assert_eq!(expand("{{.Service.Labels.tier}}{{index .Service.Labels \"a.b\"}}"), "frontc");
    assert_eq!(expand("{{.Node.ID}}/{{.Node.Hostname}}"), format!("{node}/host"));
    assert_eq!(expand("{{.Node.Platform.OS}}/{{.Node.Platform.Architecture}}"), "linux/x86_64");
    assert_eq!(expand("{{.Task.ID}}"), task.id.to_string());
    assert_eq!(expand("{{.Task.Name}}"), task.name());
}

#[test]
fn global_task_slot_expands_to_node_id() {
    let node = NodeId::from_u128(5);
    let task = Task { slot: Slot::Node(node), ..task() };
    let expanded = expand_for(&task, "{{.Task.Slot}}").unwrap();
    assert_eq!(expanded, node.to_string());
}

#[test]
fn go_template_syntax_is_supported() {
    for (template, wanted) in [
        ("{{if eq .Service.Name \"web\"}}yes{{else}}no{{end}}", "yes"),
        ("{{if not .Service.Name}}a{{else if eq .Task.Slot \"2\"}}b{{else}}c{{end}}", "c"),
        ("{{range $key, $value := .Service.Labels}}{{$key}}={{$value}};{{end}}", "a.b=c;tier=front;"),
        ("{{range .Service.Labels}}<{{.}}>{{end}}", "<c><front>"),
        ("{{with .Task}}{{.Slot}}{{end}}", "1"),
        ("{{with index .Service.Labels \"none\"}}x{{else}}nothing{{end}}", "nothing"),
        ("{{$name := .Service.Name}}{{$name}}-{{$.Task.Slot}}", "web-1"),
        ("{{join \"-\" .Service.Name .Task.Slot}}", "web-1"),
        ("{{.Service.Name | printf \"%s/%q\" \"a\"}}", "a/\"web\""),
        ("a  {{- /* a remark */ -}}  b {{- \" c\" }}", "ab c"),
        ("{{`}}`}}{{\"{{\"}}", "}}{{"),
        (
            "{{(index .Service.Labels \"tier\")}}{{len .Service.Labels}}{{and true 3}}{{or 0 \"x\"}}",
            "front23x",
        ),
        ("{{if and (gt (len .Service.Labels) 1) (ne .Task.Slot \"0\")}}both{{end}}", "both"),
        ("{{.Service.Labels}} {{.Node.Platform}}", "map[a.b:c tier:front] map[Architecture:x86_64 OS:linux]"),
        ("{{println 1 -2 true}}{{printf \"%d%%\" 5}}", "1 -2 true\n5%"),
        ("}} stays", "}} stays"),
    ] {
        assert_eq!(expand(template).as_deref(), Ok(wanted), "{template}");
    }
}

#[test]
fn invalid_template_is_rejected_with_position() {
    let error = |text: &str| expand(text).unwrap_err().to_string();
    assert_eq!(error("x{{.Task.Color}}"), "template: line 1, column 2: unknown field .Task.Color");
    assert_eq!(error("a\n{{nothing .Task.ID}}"), "template: line 2, column 1: unknown function nothing");
    assert!(error("{{.Service.Labels.none}}").contains(".Service.Labels.none"));
    assert!(error("{{.Task.ID").ends_with("action is not closed"));
    for text in [
        "{{}}",
        "{{end}}",
        "{{else}}",
        "{{if}}{{end}}",
        "{{if .Task}}",
        "{{range .Task.ID}}{{end}}",
        "{{(.Task.ID}}",
        "{{.Task.ID)}}",
        "{{.Task.ID .Task.ID}}",
        "{{secret \"x\"}}",
        "{{$x}}",
        "{{.Task.ID.}}",
        "{{\"x}}",
    ] {
        assert!(expand(text).is_err(), "{text}");
    }
}

#[test]
fn oversized_or_deeply_nested_template_is_rejected() {
    let inner = "{{range $.Service.Labels}}".repeat(20) + &"x".repeat(100) + &"{{end}}".repeat(20);
    assert_eq!(expand(&inner).unwrap_err().problem, Problem::TooLong(TEMPLATE_BYTES_MAX));
    assert!(expand(&"{{if .Task}}".repeat(100)).is_err());
    assert!(expand(&format!("{{{{{}1}}}}", "(".repeat(1000))).is_err());
}

#[test]
fn variable_whose_name_expands_to_nothing_is_rejected_without_its_value() {
    let (field, error) = expand_container(|spec| spec.env = vec!["{{``}}=hunter2".into()]).unwrap_err();
    assert_eq!((field.as_str(), error.problem), ("Env.0", Problem::Invalid("the variable's name is empty")));
}

#[test]
fn file_templates_read_environment_and_other_files() {
    let (secret, config) = (ContentKind::Secret, ContentKind::Config);
    let text = "{{env \"A\"}} {{env \"B\"}} {{secret \"key\"}} {{.Service.Name}}";
    let files = vec![file(secret, "key", "{{raw}}", false), file(config, "site", text, true)];
    let filled = expand_files("A=1=2", files).unwrap();
    let texts: Vec<_> = filled.iter().map(|file| String::from_utf8_lossy(&file.data.0)).collect();
    assert_eq!(texts, ["{{raw}}", "1=2  {{raw}} web"]);
    let (name, error) = expand_files("", vec![file(config, "a", "{{secret \"b\"}}", true)]).unwrap_err();
    assert_eq!((name.as_str(), error.problem), ("the-a", Problem::Invalid("secret target not found")));
}

#[test]
fn expensive_template_is_rejected_even_if_it_produces_no_output() {
    let large = format!("{{{{$a := print `{}`}}}}", "x".repeat(20_000));
    let in_loops = |body: &str| "{{range $.Service.Labels}}".repeat(20) + body + &"{{end}}".repeat(20);
    for template in [
        "{{$a := `x`}}".to_owned() + &"{{$a := print $a $a}}".repeat(40),
        large.clone() + &"{{$b := $a}}".repeat(100),
        large + &"{{$b := printf `%q` $a}}".repeat(30),
        format!("{{{{$a := `{}`}}}}", "x".repeat(20_000)) + &"{{if eq $a $a}}{{end}}".repeat(100),
        in_loops(""),
        "{{$a := 1}}".to_owned() + &"{{$b := 1}}".repeat(1_000) + &"{{$c := $a}}".repeat(500),
        "{{1}}".repeat(10_000),
    ] {
        let problem = expand(&template).unwrap_err().problem;
        assert_eq!(problem, Problem::OverBudget(CONTAINER_BUDGET), "{}", &template[template.len() - 60..]);
    }
}

#[test]
fn all_templates_of_a_task_share_one_evaluation_limit() {
    let large = "{{$a := `x`}}".to_owned() + &"{{$a := print $a $a}}".repeat(15);
    let printed = |count| expand_container(|spec| spec.env = vec![large.clone() + "{{$a}}"; count]);
    assert!(printed(2).is_ok() && matches!(printed(3).unwrap_err().1.problem, Problem::TooLong(_)));
    assert!(expand_container(|spec| spec.env = vec![large.clone()]).is_ok());
    let (field, error) = expand_container(|spec| spec.env = vec![large; 100]).unwrap_err();
    assert!(field.starts_with("Env.") && error.problem == Problem::OverBudget(CONTAINER_BUDGET), "{error}");

    let copies = |count| {
        let mut files = vec![file(ContentKind::Config, "copy", "{{config `large`}}", true); count];
        files.push(file(ContentKind::Config, "large", &"x".repeat(900_000), false));
        expand_files("", files).map(drop).map_err(|(_, error)| error.problem)
    };
    assert_eq!((copies(4), copies(20)), (Ok(()), Err(Problem::OverBudget(FILES_BUDGET))));
}

#[test]
fn large_config_with_many_placeholders_stays_within_evaluation_limit() {
    let source = format!("{}{{{{.Task.Slot}}}}\n", "x".repeat(85)).repeat(10_000);
    assert!(expand_files("", vec![file(ContentKind::Config, "large", &source, true)]).is_ok());
}

#[test]
fn expanded_hostname_or_volume_name_that_is_too_long_is_rejected() {
    let long = "{{.Task.ID}}".repeat(20);
    let (field, error) = expand_container(|spec| spec.hostname.clone_from(&long)).unwrap_err();
    assert_eq!((field.as_str(), error.problem), ("Hostname", Problem::TooLong(HOST_NAME_BYTES_MAX)));
    let mount =
        Mount { kind: MountKind::Volume, source: long.clone(), target: "/data".into(), ..Mount::default() };
    let (field, error) = expand_container(|spec| spec.mounts = vec![mount]).unwrap_err();
    assert_eq!((field.as_str(), error.problem), ("Mounts.0.Source", Problem::TooLong(VOLUME_NAME_BYTES_MAX)));
}

#[test]
fn template_errors_do_not_leak_secret_values() {
    for (kind, source) in [
        (ContentKind::Config, "{{range secret `key`}}{{end}}"),
        (ContentKind::Config, "{{range env `A`}}{{end}}"),
        (ContentKind::Config, "{{secret (secret `key`)}}"),
        (ContentKind::Config, "{{secret `key` | config}}"),
        (ContentKind::Config, "{{(secret `key`).Field}}"),
        (ContentKind::Config, "{{index (secret `key`) `a`}}"),
        (ContentKind::Config, "{{lt (secret `key`) 1}}"),
        (ContentKind::Config, "{{printf (print `%` (secret `key`))}}"),
        (ContentKind::Secret, "hunter2{{"),
        (ContentKind::Secret, "hunter2{{end}}"),
        (ContentKind::Secret, "{{hunter2}}"),
        (ContentKind::Secret, "{{.hunter2}}"),
        (ContentKind::Secret, "{{$hunter2}}"),
        (ContentKind::Secret, "{{#hunter2}}"),
    ] {
        let files = vec![file(ContentKind::Secret, "key", "hunter2", false), file(kind, "t", source, true)];
        let error = expand_files("A=hunter2", files).unwrap_err();
        assert!(
            !format!("{error:?} {:?}", check_template(source)).contains("hunter2"),
            "an error for template {source} leaks the secret; expansion error: {error:?}"
        );
    }
}

proptest! {
    #[test]
    fn template_expansion_never_panics_and_leaves_plain_text_unchanged(text in ".{0,80}") {
        let expanded = expand(&text);
        if !text.contains("{{") {
            prop_assert_eq!(expanded.unwrap(), text);
        }
    }

    #[test]
    fn template_expansion_never_panics_on_random_syntax(
        words in proptest::collection::vec(
            prop_oneof![
                Just("{{"), Just("}}"), Just("if"), Just("end"), Just("else"), Just("range"), Just("$x"), Just(":="),
                Just(" "), Just("("), Just(")"), Just("|"), Just("\""), Just("`"), Just("."), Just(".Task"), Just("-"),
                Just("index"), Just("7"), Just("é"), Just("\\"), Just(","), Just("with"), Just("printf"), Just("%"),
            ],
            0..24,
        ),
    ) {
        let _ = expand(&words.concat());
    }
}
