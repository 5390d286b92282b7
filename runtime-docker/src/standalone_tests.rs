use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_model::{NetworkId, NetworkInfo, Pool};

use super::*;
use crate::json::folded;

fn membership(id: u128, name: &str, addresses: &[&str]) -> TaskNetwork {
    let pool = |subnet: &str| Pool::new(subnet.parse().unwrap(), None).unwrap();
    let network = NetworkInfo {
        id: NetworkId::from_u128(id),
        name: name.into(),
        internal: false,
        attachable: true,
        pools: vec![pool(&format!("10.{id}.0.0/16")), pool("fd00::/64")],
        kind: Default::default(),
    };
    let addresses = addresses.iter().map(|address| address.parse().unwrap()).collect();
    TaskNetwork { network: Arc::new(network), aliases: Vec::new(), addresses }
}

fn attachment(networks: Vec<TaskNetwork>) -> Attachment {
    Attachment { id: AttachmentId::from_u128(7), networks, ..Attachment::default() }
}

fn fields(value: Value) -> Map<String, Value> {
    folded(value).as_object().cloned().unwrap()
}

/// Returns the driver options of an endpoint in the network of [`membership`].
fn options(id: u128) -> Value {
    json!({"shoal.endpoint": format!("{} 1500 10.{id}.0.1 fd00::1", NetworkId::from_u128(id))})
}

#[test]
fn networks_are_read_from_mode_and_endpoints() {
    let names = |request: Value| wanted(&request).into_iter().map(|one| one.network).collect::<Vec<_>>();
    for mode in ["", "default", "bridge", "host", "none", "container:abc"] {
        assert_eq!(names(json!({"HostConfig": {"NetworkMode": mode}})), [""; 0], "{mode}");
    }
    assert_eq!(names(json!({})), [""; 0]);
    assert_eq!(names(json!({"HostConfig": null, "NetworkingConfig": {"EndpointsConfig": null}})), [""; 0]);
    assert_eq!(names(json!([1])), [""; 0]);
    let request = json!({"hostconfig": {"networkMode": "back"},
        "NetworkingConfig": {"EndpointsConfig": {"back": {"Aliases": ["a", "b"]}, "more": null, "bridge": {}}}});
    let found = wanted(&folded(request));
    assert_eq!(found[0], NetworkRequest { network: "back".into(), aliases: vec!["a".into(), "b".into()] });
    assert_eq!(found[1], NetworkRequest { network: "more".into(), aliases: vec![] });
    assert_eq!(found.len(), 2);
}

#[test]
fn custom_hostname_is_alias_in_each_network() {
    let request = json!({"Hostname": "box", "HostConfig": {"NetworkMode": "back"},
        "NetworkingConfig": {"EndpointsConfig": {"more": {"Aliases": ["box"]}}}});
    let aliases: Vec<Vec<String>> = wanted(&request).into_iter().map(|one| one.aliases).collect();
    assert_eq!(aliases, [["box"], ["box"]]);
    let described = |name: &str| hostname(&json!({"Id": "c0ffee12", "Config": {"Hostname": name}}));
    assert_eq!((described("box"), described("c0ffee"), described("")), (Some("box".into()), None, None));
}

#[test]
fn create_request_gets_addresses_and_label_and_keeps_its_dns_settings() {
    let id = NetworkId::from_u128(1).to_string();
    let request = json!({"Image": "x", "labels": {"a": "b"},
        "HostConfig": {"networkmode": id, "Dns": ["9.9.9.9"]},
        "NetworkingConfig": {"EndpointsConfig": {id.clone(): {"Aliases": ["www"]}}}});
    let attachment = attachment(vec![
        membership(1, "back", &["10.1.0.3", "fd00::3"]),
        membership(2, "more", &["10.2.0.4"]),
    ]);
    let mut request = fields(request);
    attach_on_create(&mut request, &attachment).unwrap();
    let expected = json!({"Image": "x",
        "Labels": {"a": "b", "shoal.attachment": AttachmentId::from_u128(7).to_string()},
        "HostConfig": {"NetworkMode": "back", "Dns": ["9.9.9.9"]},
        "NetworkingConfig": {"EndpointsConfig": {
            "back": {"Aliases": ["www"], "IPAMConfig": {"IPv4Address": "10.1.0.3", "IPv6Address": "fd00::3"},
                "DriverOpts": options(1)},
            "more": {"IPAMConfig": {"IPv4Address": "10.2.0.4"}, "DriverOpts": options(2)}}}});
    assert_eq!(Value::Object(request), expected);
}

#[test]
fn address_that_was_not_allocated_is_rejected() {
    let back = membership(1, "back", &["10.1.0.3"]);
    for (requested, named) in [
        (json!({"IPAMConfig": {"IPv4Address": "10.1.0.9"}}), "IPAMConfig.IPv4Address"),
        (json!({"ipamconfig": {"ipv6address": "fd00::9"}}), "IPAMConfig.IPv6Address"),
        (json!({"IPAMConfig": {"LinkLocalIPs": ["fe80::1"]}}), "IPAMConfig.LinkLocalIPs"),
    ] {
        let mut request = fields(json!({"NetworkingConfig": {"EndpointsConfig": {"back": requested}}}));
        let rejected = attach_on_create(&mut request, &attachment(vec![back.clone()])).unwrap_err();
        assert!(rejected.contains(named) && rejected.contains("'back'"), "{rejected}");
    }
    let fixed = json!({"IPAMConfig": {"IPv4Address": "10.1.0.3"}});
    assert_eq!(static_addresses(&fixed), back.addresses);
    let expected = json!({"IPAMConfig": {"IPv4Address": "10.1.0.3"}, "DriverOpts": options(1)});
    assert_eq!(enter(fixed, &back).unwrap(), expected);
    let empty_settings = json!({"IPAMConfig": {"IPv4Address": "", "LinkLocalIPs": []}});
    assert_eq!(enter(empty_settings, &back).unwrap(), expected);
}

#[test]
fn container_cannot_override_the_endpoint_option() {
    let attachment = attachment(vec![membership(1, "back", &["10.1.0.3"])]);
    let (mut forged, mut expected) = (options(2), options(1));
    (forged["other"], expected["other"]) = (json!("kept"), json!("kept"));
    // The engine ignores the case of field names.
    for field in ["DriverOpts", "driveropts"] {
        let mut request = fields(json!({"NetworkingConfig": {"EndpointsConfig": {"back": {field: forged}}}}));
        attach_on_create(&mut request, &attachment).unwrap();
        assert_eq!(
            request["NetworkingConfig"]["EndpointsConfig"]["back"],
            json!({"IPAMConfig": {"IPv4Address": "10.1.0.3"}, "DriverOpts": expected}),
            "{field}"
        );
    }
}

#[test]
fn container_summary_is_parsed_and_tasks_are_skipped() {
    let own = AttachmentId::from_u128(7);
    let summary = |text: Value| from_summary(serde_json::from_value(text).unwrap());
    let found = summary(json!({"Id": "c0ffee", "Names": ["/other/box", "/box"],
        "State": "running", "Status": "Up 3 seconds (health: starting)",
        "Labels": {"shoal.attachment": own.to_string()}, "NetworkSettings": {"Networks": {"back": {}}}}));
    let expected = StandaloneContainer {
        id: "c0ffee".into(),
        name: "box".into(),
        attachment: Some(own),
        networks: BTreeSet::from(["back".to_owned()]),
        owner: None,
        state: ContainerState::Running,
        health: ContainerHealth::Starting,
    };
    assert_eq!(found, Some(expected));
    assert_eq!(summary(json!({"Id": "c", "Labels": {"com.docker.swarm.task.id": "t"}})), None);
    assert_eq!(summary(json!({"Id": "c"})).map(|found| found.id), Some("c".into()));
}

#[test]
fn task_with_inherited_owner_labels_is_not_a_cluster_container() {
    let owner = shoal_model::ContainerId::from_u128(7).to_string();
    let labels = json!({labels::TASK_ID: "t1", labels::CLUSTER_ID: owner, labels::CLUSTER_GENERATION: "1"});
    let named = |name| json!({"Id": "c", "Names": [name], "Labels": labels});
    let summary = |name| from_summary(serde_json::from_value(named(name)).unwrap());
    assert_eq!(summary("/web.1.t1"), None);
    assert!(summary("/box").unwrap().owner.is_some());
}

#[test]
fn container_id_is_extracted_from_event() {
    let of = |text: Value| subject(serde_json::from_value(text).unwrap());
    assert_eq!(
        of(json!({"Type": "container", "Actor": {"ID": "c", "Attributes": {"name": "box"}}})),
        Some("c".into())
    );
    let left =
        json!({"Type": "network", "Actor": {"ID": "n", "Attributes": {"container": "c", "name": "back"}}});
    assert_eq!(of(left), Some("c".into()));
    // Attributes include the container's labels, and a label may be named `container`.
    let labelled = json!({"Type": "container", "Actor": {"ID": "c", "Attributes": {"container": "x"}}});
    assert_eq!(of(labelled), Some("c".into()));
    assert_eq!(of(json!({"Type": "container"})), None);
}
