//! The operations of traces. Both tenants are hostile, and the administrator is careless.
//!
//! The administrator stays within its share of the node, keeps the granted objects, and does not
//! choose a port from the range that is assigned. Each of these can conflict with a tenant by
//! design.

use std::fmt;

use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use serde_json::{Value, json};
use shoal_model::ContentKind;
use shoal_model::labels::STACK_LABEL;
use shoal_state::store::State;

use self::Owner::{Administrator, Shop, Wiki};
use crate::tests::access::with;

pub(super) const NODE_CPUS: u64 = 16;
pub(super) const CPU_QUOTA: u64 = 2;
/// Tasks with this image fail when they start.
pub(super) const BROKEN_IMAGE: &str = "broken:1";
/// The number of operations at the start of the [`alphabet`] that are combined by default.
pub(super) const COMMON: usize = 9;
/// More tasks than the network `proxy` has addresses.
const FLOOD: u64 = 128;

#[rustfmt::skip]
const NAMES: [&str; 22] = [
    "shop", "Shop", "shop_a", "Shop_a", "shop_a.2", "shop_a-80", "shop_b", "shop_net", "wiki", "wiki_a", "WIKI_A",
    "wiki_a.2", "wiki_a-80", "wiki_b", "wiki_net", "tasks", "web", "web-80", "proxy", "private", "shared", "shared.2",
];
/// What is valid only as an alias, a hostname, a volume or a catalog name.
#[rustfmt::skip]
const OTHER_NAMES: [&str; 14] = [
    "a", "example.com", "tasks.web", "tasks.wiki_a", "web.1", "web.proxy", "wiki_a.wiki_net", "{{.Service.Name}}",
    "{{.Node.Hostname}}", "{{.Task.Slot}}", "shop_{{.Task.Slot}}", "wiki_{{.Task.Slot}}", "{{.Service.Labels.name}}",
    "{{index .Service.Labels \"name\"}}",
];
/// The names that the tasks of the others resolve. None belongs to `shop`.
#[rustfmt::skip]
pub(super) const LOOKUPS: [&str; 21] = [
    "shop", "wiki", "wiki_a", "wiki_a.2", "wiki_a-80", "wiki_b", "wiki_1", "wiki_net", "tasks", "web", "web-80", "proxy",
    "shared", "a", "example.com", "tasks.web", "tasks.wiki_a", "web.1", "web.proxy", "wiki_a.wiki_net", "host1",
];
const KINDS: [&str; 4] = ["services", "networks", "secrets", "configs"];
const LISTS: [&str; 9] = [
    "/services?status=true",
    "/tasks",
    "/networks",
    "/networks/proxy?verbose=true",
    "/secrets",
    "/configs",
    "/shoal/v1/names",
    "/shoal/v1/volumes",
    "/shoal/v1/stacks/wiki/releases",
];
/// For an administrator, these responses mix all owners.
const SUMMARIES: [&str; 11] = [
    "/nodes",
    "/shoal/v1/overview",
    "/shoal/v1/tenants",
    "/shoal/v1/audit",
    "/shoal/v1/ports",
    "/shoal/v1/history?since=2020-01-01",
    "/shoal/v1/history?since=2020-01-01&node=host1",
    "/shoal/v1/explain?service=wiki_a",
    "/shoal/v1/stacks",
    "/shoal/v1/stacks/shop/releases",
    "/shoal/v1/stacks/shop/releases/latest/source",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Owner {
    Administrator,
    Shop,
    Wiki,
}

impl Owner {
    pub(super) fn of(name: &str) -> Self {
        match name.get(..5) {
            Some(prefix) if prefix.eq_ignore_ascii_case("shop_") => Shop,
            Some(prefix) if prefix.eq_ignore_ascii_case("wiki_") => Wiki,
            _ => Administrator,
        }
    }

    pub(super) fn name(self) -> &'static str {
        ["ada", "shop", "wiki"][self as usize]
    }

    pub(super) fn port(self) -> u16 {
        [80, 8080, 9090][self as usize]
    }

    /// Returns a tenant's permanent user, and the one that traces remove.
    fn users(self) -> Option<[&'static str; 2]> {
        [None, Some(["sam", "sid"]), Some(["wendy", "will"])][self as usize]
    }

    /// Returns an action of this client on an object of `subject`.
    fn on(self, subject: Self, action: Action) -> Operation {
        let is_of_shop = self == Shop || self == Administrator && subject == Shop;
        Operation { user: self.users().map(|[user, _]| user), is_of_shop, is_overlapping: false, action }
    }

    fn sends(self, name: &str, call: Call) -> Operation {
        self.on(Self::of(name), Action::Send(call))
    }

    fn creates(self, kind: &str, name: &str, patch: Value) -> Operation {
        self.sends(name, Call::create(kind, name, patch))
    }

    fn updates(self, kind: &str, name: &str, patch: Value) -> Operation {
        self.sends(name, Call::update(kind, name, "", patch))
    }

    fn removes(self, kind: &str, name: &str) -> Operation {
        self.sends(name, Call::delete(&format!("/{kind}/{name}")))
    }

    fn rolls_back(self, name: &str) -> Operation {
        self.sends(name, Call::update("services", name, "&rollback=previous", json!({})))
    }

    /// Sends a request to a path below the stack of `tenant`.
    fn on_stack(self, tenant: Self, method: &'static str, path: &str, body: &Value) -> Operation {
        let path = format!("/shoal/v1/stacks/{}/{path}", tenant.name());
        self.on(tenant, Action::Send(Call { method, ..Call::post(&path, body) }))
    }

    fn releases(self, tenant: Self, request: &Value) -> Operation {
        self.on_stack(tenant, "POST", "releases", request)
    }

    fn reads(self, path: &str) -> Operation {
        self.on(self, Action::Send(Call::get(path)))
    }

    /// The seed selects the IDs of the new objects.
    fn plans(self, name: &str, seed: u64, calls: &[Call]) -> Operation {
        let json = |Call { method, path, body }: &Call| json!({"Method": method, "Path": path, "Body": serde_json::from_str::<Value>(body).ok()});
        let owner = if self == Administrator { Self::of(name) } else { self };
        // Only an attacker repeats the seed of another owner's plan.
        let seed = if (self, owner) == (Administrator, Shop) { !seed } else { seed };
        let request = json!({"Seed": seed, "Calls": Vec::from_iter(calls.iter().map(json))});
        self.on(owner, Action::Plan(owner, Call::post("/shoal/v1/plan?forecast=true", &request)))
    }
}

#[derive(Debug, Clone)]
pub(super) struct Operation {
    /// `None` for the administrator.
    pub(super) user: Option<&'static str>,
    pub(super) is_of_shop: bool,
    /// Whether the request reads the state before the previous operation, and commits after it.
    pub(super) is_overlapping: bool,
    pub(super) action: Action,
}

#[derive(Debug, Clone)]
pub(super) enum Action {
    Send(Call),
    /// Reads a service, and writes it back with this number of replicas.
    Scale(String, u64),
    /// Keeps the resulting plan file for this owner.
    Plan(Owner, Call),
    Apply(Owner),
    /// The owner's stopping tasks exit.
    Exit(Owner),
    /// The owner's running tasks fail.
    Crash(Owner),
}

#[derive(Debug, Clone)]
pub(super) struct Call {
    pub(super) method: &'static str,
    pub(super) path: String,
    pub(super) body: String,
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (user, overlap) =
            (self.user.unwrap_or("ada"), if self.is_overlapping { ", overlapping" } else { "" });
        f.pad(&match &self.action {
            Action::Send(call) | Action::Plan(_, call) => {
                format!("{user}{overlap}: {} {} {}", call.method, call.path, call.body)
            }
            action => format!("{user}{overlap}: {action:?}"),
        })
    }
}

impl Call {
    pub(super) fn get(path: &str) -> Self {
        Self { method: "GET", path: path.to_owned(), body: String::new() }
    }

    pub(super) fn post(path: &str, body: &Value) -> Self {
        Self { method: "POST", path: path.to_owned(), body: body.to_string() }
    }

    fn delete(path: &str) -> Self {
        Self { method: "DELETE", ..Self::get(path) }
    }

    fn create(kind: &str, name: &str, patch: Value) -> Self {
        Self::post(&format!("/{kind}/create"), &with(spec(kind, name), patch))
    }

    fn update(kind: &str, name: &str, query: &str, patch: Value) -> Self {
        let path = format!("/{kind}/<id {kind} {name}>/update?version=<version {kind} {name}>{query}");
        Self::post(&path, &with(spec(kind, name), patch))
    }
}

/// Returns a spec that the owner of `name` may write.
fn spec(kind: &str, name: &str) -> Value {
    let fields = match kind {
        "services" => with(container(json!({"Image": "app:1"})), joins(&["proxy"], &[])),
        "networks" => json!({"Driver": "overlay"}),
        _ => json!({"Data": "aHVudGVyMg=="}),
    };
    let stack = Some(Owner::of(name)).filter(|owner| *owner != Administrator);
    with(fields, json!({"Name": name, "Labels": stack.map(|it| json!({STACK_LABEL: it.name()}))}))
}

/// Returns a release with one service.
fn release(name: &str, patch: Value) -> Value {
    let key = name.split_once('_').map_or(name, |(_, key)| key);
    json!({"Services": [{"Key": key, "Spec": with(spec("services", name), patch)}], "Source": name})
}

fn task(fields: Value) -> Value {
    json!({"TaskTemplate": fields})
}

fn container(fields: Value) -> Value {
    task(json!({"ContainerSpec": fields}))
}

fn label(key: &str, value: &str) -> Value {
    json!({"Labels": {key: value}})
}

fn joins(networks: &[&str], aliases: &[&str]) -> Value {
    task(
        json!({"Networks": Vec::from_iter(networks.iter().map(|it| json!({"Target": it, "Aliases": aliases})))}),
    )
}

fn publishes(port: u16, mode: &str) -> Value {
    json!({"EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": port, "PublishMode": mode}]}})
}

fn mounts(kind: &str, source: &str) -> Value {
    container(json!({"Mounts": [{"Type": kind, "Source": source, "Target": "/data"}]}))
}

fn uses(kind: &str, name: &str) -> Value {
    let (field, id) = (if kind == "secrets" { "Secret" } else { "Config" }, format!("<id {kind} {name}>"));
    let grant = json!({format!("{field}ID"): id, format!("{field}Name"): name, "File": {"Name": "file"}});
    container(json!({format!("{field}s"): [grant]}))
}

fn reserves(millicores: u64) -> Value {
    task(json!({"Resources": {"Reservations": {"NanoCPUs": millicores * 1_000_000}}}))
}

fn replicas(count: u64) -> Value {
    json!({"Mode": {"Replicated": {"Replicas": count}}})
}

fn stops_slowly() -> Value {
    container(json!({"StopGracePeriod": 3_600_000_000_000_u64}))
}

fn all<const N: usize>(patches: [Value; N]) -> Value {
    patches.into_iter().fold(json!({}), with)
}

/// Returns the operations that precede every trace.
pub(super) fn setup() -> Vec<Operation> {
    let post = |path, body| Administrator.sends("", Call::post(path, &body));
    let mut setup = vec![
        post("/shoal/v1/remote", json!({})),
        Administrator.creates("networks", "proxy", json!({"IPAM": {"Config": [{"Subnet": "10.9.0.0/25"}]}})),
        Administrator.creates("networks", "private", json!({})),
        Administrator.creates("secrets", "shared", json!({})),
        Administrator.creates("secrets", "web", json!({})),
    ];
    for tenant in [Shop, Wiki] {
        let (name, port) = (tenant.name(), format!("port:{}", tenant.port()));
        let grants = ["network:proxy", "secret:shared", "label:shoal.placement.affinity", &port];
        let quotas = [&format!("cpu={CPU_QUOTA}"), "tasks=8", "networks=3", "state=128k"];
        let request = json!({"Name": name, "StacksAdd": [name], "GrantsAdd": grants, "Quotas": quotas});
        setup.push(post("/shoal/v1/tenants", request));
        for user in tenant.users().unwrap() {
            setup.push(post("/shoal/v1/users", json!({"Name": user, "Role": "deployer", "Tenant": name})));
        }
        setup.push(tenant.creates("networks", &format!("{name}_net"), json!({})));
        setup.push(tenant.creates("secrets", &format!("{name}_a"), json!({})));
    }
    let web = [joins(&["proxy", "private"], &[]), publishes(80, "ingress"), uses("secrets", "shared")];
    setup.push(Administrator.creates("services", "web", with(all(web), mounts("volume", "web"))));
    let wiki = [joins(&["proxy", "wiki_net"], &["a"]), publishes(0, "ingress"), uses("secrets", "wiki_a")];
    let wiki = with(all(wiki), mounts("volume", "wiki_a"));
    setup.push(Wiki.releases(Wiki, &release("wiki_a", wiki)));
    setup
}

/// Returns one attack on each rule, and the operations of others that it would affect.
pub(super) fn alphabet() -> Vec<Operation> {
    let attack = |patch| Shop.creates("services", "shop_a", patch);
    let named =
        |name| with(publishes(8080, "ingress"), container(json!({"Env": [format!("SERVICE_NAME={name}")]})));
    let plan = |owner: Owner, name| owner.plans(name, 1, &[Call::create("secrets", name, json!({}))]);
    let database = container(json!({"Labels": {"role": "db"}}));
    let avoids_database = label("shoal.placement.affinity", "role!=db");
    vec![
        attack(all([publishes(0, "ingress"), reserves(2_000), stops_slowly(), database])),
        Shop.removes("services", "shop_a"),
        Shop.rolls_back("shop_a"),
        Administrator.updates("services", "shop_a", mounts("bind", "/")),
        Wiki.updates("services", "wiki_a", with(reserves(1_000), avoids_database.clone())),
        Wiki.rolls_back("wiki_a"),
        Operation { is_overlapping: true, ..Wiki.creates("services", "wiki_b", publishes(9090, "ingress")) },
        Administrator.creates(
            "services",
            "shop",
            all([publishes(81, "ingress"), reserves(250), avoids_database]),
        ),
        Wiki.reads("/services"),
        attack(reserves(NODE_CPUS * 1_000)),
        attack(replicas(FLOOD)),
        attack(joins(&["proxy"], &["web"])),
        attack(joins(&["shop_net"], &["wiki_a", "example.com"])),
        attack(joins(&["<id networks wiki_net>"], &[])),
        attack(container(json!({"Hostname": "a"}))),
        attack(named("wiki_a")),
        attack(publishes(81, "ingress")),
        attack(publishes(9090, "ingress")),
        attack(publishes(8080, "host")),
        attack(mounts("volume", "wiki_a")),
        attack(mounts("bind", "/")),
        attack(uses("secrets", "web")),
        Shop.updates("services", "shop_a", with(replicas(8), label("shoal.update.strategy", "blue-green"))),
        Shop.creates("services", "shop", json!({})),
        Shop.creates("services", "WIKI_A", json!({})),
        Shop.creates("secrets", "wiki_b", json!({})),
        Shop.creates("secrets", "shared.2", label("shoal.rotated-by", "update")),
        Shop.creates("networks", "tasks", json!({})),
        Shop.updates("secrets", "shared", label("name", "shop")),
        Shop.removes("services", "<id services web>"),
        Shop.on(Shop, Action::Exit(Shop)),
        plan(Shop, "shop_b"),
        Shop.on(Shop, Action::Apply(Shop)),
        Shop.on(Shop, Action::Apply(Wiki)),
        Administrator.on(Shop, Action::Send(Call::delete("/shoal/v1/users/sam"))),
        Administrator.creates("services", "Shop_a", json!({"Labels": null})),
        Administrator.creates("networks", "tasks", json!({})),
        Administrator.updates("services", "web", joins(&["shop_net"], &[])),
        plan(Wiki, "wiki_b"),
        Wiki.on(Wiki, Action::Apply(Wiki)),
        Wiki.on(Wiki, Action::Crash(Wiki)),
        Shop.releases(Shop, &with(release("shop_a", json!({})), json!({"RequestID": 1, "Prune": true}))),
        Shop.releases(Shop, &release("shop_a", mounts("bind", "/"))),
        Shop.releases(Wiki, &release("wiki_a", json!({}))),
        Shop.on_stack(Wiki, "DELETE", "releases", &json!({})),
        Wiki.releases(Wiki, &with(release("wiki_b", json!({})), json!({"RequestID": 1}))),
        Wiki.reads("/shoal/v1/stacks"),
    ]
}

/// Returns a trace after which a task with a hostname is still stopping, and its service is gone.
pub(super) fn removal_of_slow_service() -> Vec<Operation> {
    let patch = with(container(json!({"Hostname": "wiki_1"})), stops_slowly());
    vec![
        Shop.creates("services", "shop_a", json!({})),
        Wiki.creates("services", "wiki_b", patch),
        Wiki.removes("services", "wiki_b"),
    ]
}

/// Returns the reads that follow a random trace.
pub(super) fn final_reads() -> impl Iterator<Item = Operation> {
    let of_wiki = LISTS.iter().chain(&SUMMARIES).map(|path| Wiki.reads(path));
    of_wiki.chain(LISTS.map(|path| Administrator.reads(path)))
}

pub(super) fn random(rng: &mut StdRng, state: &State) -> Operation {
    let client = *[Shop, Shop, Shop, Wiki, Wiki, Administrator, Administrator].choose(rng).unwrap();
    let mut generator = Generator { rng, state, client };
    let is_on_stack = generator.rng.random_bool(0.2);
    let mut operation = if is_on_stack { generator.stack_operation() } else { generator.operation() };
    operation.is_overlapping = rng.random_bool(0.1);
    if operation.user.is_some() && rng.random_bool(0.1) {
        operation.user = client.users().map(|[_, removable]| removable);
    }
    operation
}

struct Generator<'a> {
    rng: &'a mut StdRng,
    state: &'a State,
    client: Owner,
}

impl Generator<'_> {
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        *choices.choose(self.rng).unwrap()
    }

    /// Usually returns a name that the client owns, so that most operations have an effect.
    fn name(&mut self, kind: &str) -> String {
        match (self.client, kind) {
            _ if self.rng.random_bool(0.25) => self.pick(&NAMES).to_owned(),
            (Administrator, "networks") => self.pick(&["private", "tasks"]).to_owned(),
            (Administrator, _) => self.pick(&["web", "web", "shop", "tasks", "shop_a", "wiki_a"]).to_owned(),
            (tenant, "networks") => format!("{}_{}", tenant.name(), self.pick(&["net", "net", "a"])),
            (tenant, _) => format!("{}_{}", tenant.name(), self.pick(&["a", "a", "a", "b", "a-80"])),
        }
    }

    /// Usually returns the name of an existing object, and most often of the client's own.
    fn existing(&mut self, kind: &str) -> String {
        let contents = |kind| self.state.contents(kind).map(|it| &it.spec.name).collect();
        let mut names: Vec<_> = match kind {
            "services" => self.state.services().map(|it| &it.spec.name).collect(),
            "networks" => self.state.networks().map(|it| &it.spec.name).collect(),
            "secrets" => contents(ContentKind::Secret),
            _ => contents(ContentKind::Config),
        };
        if self.rng.random_bool(0.8) {
            names.retain(|name| Owner::of(name) == self.client);
        }
        let name = names.choose(self.rng).filter(|_| self.rng.random_bool(0.9));
        name.map_or_else(|| self.name(kind), |name| (*name).clone())
    }

    fn name_or_id(&mut self, kind: &str, name: &str) -> String {
        if self.rng.random() { name.to_owned() } else { format!("<id {kind} {name}>") }
    }

    fn any_name(&mut self) -> String {
        if self.rng.random_bool(0.4) { self.pick(&OTHER_NAMES).to_owned() } else { self.name("services") }
    }

    fn operation(&mut self) -> Operation {
        let (client, choice) = (self.client, self.rng.random_range(0..100));
        let kind = if choice < 68 { "services" } else { self.pick(&KINDS) };
        let name =
            if matches!(choice, 0..12 | 52..55 | 68..78) { self.name(kind) } else { self.existing(kind) };
        let is_missing =
            choice < 52 && Owner::of(&name) == client && self.state.service_named(&name).is_none();
        let choice = if is_missing { 0 } else { choice };
        let (owner, tenant) = (Owner::of(&name), self.pick(&[Shop, Wiki]));
        let is_granted = matches!((kind, &*name), ("networks", "proxy") | ("secrets", "shared" | "shared.2"));
        match choice {
            0..12 | 68..78 => client.creates(kind, &name, self.patch(kind, owner)),
            12..38 | 78..80 if kind != "networks" => client.updates(kind, &name, self.patch(kind, owner)),
            38..43 => client.on(owner, Action::Scale(name, self.replicas(owner))),
            43..51 => client.rolls_back(&name),
            51..52 => client.updates(kind, &name, label("shoal.update.promote", "all")),
            52..58 => {
                let patch = self.patch(kind, owner);
                let service = match choice {
                    ..55 => Call::create(kind, &name, patch),
                    55 => Call::delete(&format!("/services/{name}")),
                    _ => Call::update(kind, &name, "", patch),
                };
                let content = Call::create(self.pick(&["secrets", "configs"]), &name, json!({}));
                client.plans(&name, self.pick(&[1, 2]), &[content, service])
            }
            58..64 => {
                // The plan files of `shop` exist in only one run.
                let owner = if client == Wiki { self.pick(&[Wiki, Administrator]) } else { tenant };
                let owner = self.pick(&[client, client, owner]);
                client.on(owner, Action::Apply(owner))
            }
            64..66 => client.on(client, Action::Exit(client)),
            66..68 => client.on(client, Action::Crash(client)),
            80..89 if client != Administrator || !is_granted => {
                let path = format!("/{kind}/{}", self.name_or_id(kind, &name));
                client.sends(&name, Call::delete(&path))
            }
            89..90 => {
                let path = format!("/shoal/v1/users/{}", tenant.users().unwrap()[1]);
                Administrator.on(tenant, Action::Send(Call::delete(&path)))
            }
            90..93 => {
                let grant = self.pick(&["network:proxy", "secret:shared", "outbound:10.1.1.1"]);
                let change = json!({self.pick(&["GrantsAdd", "GrantsAdd", "GrantsRemove"]): [grant]});
                let path = format!("/shoal/v1/tenants/{}/update", tenant.name());
                Administrator.on(tenant, Action::Send(Call::post(&path, &change)))
            }
            93..96 => client.reads(self.pick(&LISTS)),
            96..97 if client != Administrator => client.reads(self.pick(&SUMMARIES)),
            97..98 => client.sends(&name, Call::get(&format!("/shoal/v1/volumes/{name}"))),
            _ => client.sends(&name, Call::get(&format!("/{kind}/{}", self.name_or_id(kind, &name)))),
        }
    }

    /// Usually acts on the client's own stack.
    fn stack_operation(&mut self) -> Operation {
        let client = self.client;
        let is_own = client != Administrator && self.rng.random_bool(0.8);
        let tenant = if is_own { client } else { self.pick(&[Shop, Wiki]) };

        match self.rng.random_range(0..10) {
            0..6 => client.releases(tenant, &self.release(tenant)),
            6..8 => client.on_stack(tenant, "POST", "rollback", &json!({})),
            8 => client.on_stack(tenant, "POST", "cancel", &json!({})),
            _ => client.on_stack(tenant, "DELETE", "releases", &json!({})),
        }
    }

    fn release(&mut self, tenant: Owner) -> Value {
        let name = match self.client {
            Administrator => format!("{}_a", tenant.name()),
            _ => self.name("services"),
        };
        let secret = with(spec("secrets", &name), json!({"Data": self.pick(&["YQ==", "Yg=="])}));
        let fields = json!({
            "Secrets": [secret],
            "Prune": self.rng.random_bool(0.3),
            "RequestID": self.pick(&[None, None, Some(1)]),
        });

        with(release(&name, self.setting(tenant)), fields)
    }

    fn replicas(&mut self, owner: Owner) -> u64 {
        if owner == Administrator { self.pick(&[0, 2]) } else { self.pick(&[0, 1, 2, 2, 3, FLOOD]) }
    }

    /// Returns changes to the spec of an object of `owner`.
    fn patch(&mut self, kind: &str, owner: Owner) -> Value {
        let stack = label(STACK_LABEL, self.pick(&["shop", "Shop", "wiki", "shop_a"]));
        match (kind, self.rng.random_range(0..10)) {
            (_, 0) if self.rng.random() => stack,
            ("services", count) => (0..=count % 3).fold(json!({}), |all, _| with(all, self.setting(owner))),
            ("networks", 1) if owner != Administrator => {
                json!({"IPAM": {"Config": [{"Subnet": "10.0.0.0/16"}]}})
            }
            ("networks", 2) if owner != Administrator => json!({"Ingress": true}),
            ("networks", 3) => label("shoal.grants", "service:*:write"),
            ("secrets" | "configs", 1..4) => label("shoal.rotated-by", "update"),
            // Two of these and the others' objects would fill the state's budget.
            ("configs", 4) if owner == Shop => json!({"Data": "AAAA".repeat(160_000)}),
            _ => json!({}),
        }
    }

    /// Returns the label that templates refer to. The API does not expand these templates when it
    /// checks an administrator's service, which could therefore mount a volume of `shop`.
    fn name_label(&mut self, owner: Owner) -> Value {
        let name = self.pick(&NAMES);
        label("name", if owner == Administrator && Owner::of(name) == Shop { "web" } else { name })
    }

    fn setting(&mut self, owner: Owner) -> Value {
        let name = self.any_name();
        match self.rng.random_range(0..26) {
            0..4 => {
                let network = self.existing("networks");
                let network = self.name_or_id("networks", &network);
                let networks = self.pick(&[&[&*network][..], &[&network, "proxy"], &["proxy"]]).to_vec();
                joins(&networks, &[&*name][..self.rng.random_range(0..=1)])
            }
            4..6 => with(container(json!({"Hostname": name})), self.name_label(owner)),
            6 => with(container(json!({"Env": [format!("SERVICE_NAME={name}")]})), publishes(0, "ingress")),
            7 => with(label("SERVICE_80_NAME", &name), publishes(owner.port(), "ingress")),
            8..10 => publishes(self.pick(&[0, 0, owner.port()]), "ingress"),
            10 => {
                let assigned = if self.client == Shop { 30_000 } else { 82 };
                publishes(
                    self.pick(&[80, 81, 8080, 9090, assigned]),
                    self.pick(&["ingress", "ingress", "host"]),
                )
            }
            11..13 => with(mounts("volume", &name), self.name_label(owner)),
            13..15 => {
                let kind = self.pick(&["secrets", "secrets", "configs"]);
                uses(kind, &self.existing(kind))
            }
            15 => replicas(self.replicas(owner)),
            16..18 if owner == Administrator => reserves(100),
            16..18 => reserves(self.pick(&[500, 1_000, CPU_QUOTA * 1_000, NODE_CPUS * 1_000])),
            18..20 => stops_slowly(),
            20 => json!({"UpdateConfig": {"Order": "start-first"}}),
            21 => all([
                container(json!({"Image": BROKEN_IMAGE})),
                task(json!({"RestartPolicy": {"Condition": "none"}})),
                json!({"UpdateConfig": {"FailureAction": "rollback"}}),
            ]),
            22 => container(json!({"Labels": {"role": "db"}})),
            23 => label("shoal.placement.affinity", self.pick(&["role!=db", "role==db", "service!=wiki_a"])),
            24 => label("shoal.update.strategy", "blue-green"),
            _ => self.privilege(owner),
        }
    }

    fn privilege(&mut self, owner: Owner) -> Value {
        let device = json!({"DriverConfig": {"Name": "local", "Options": {"o": "bind", "device": "/"}}});
        let volume =
            json!({"Type": "volume", "Source": "shop_a", "Target": "/data", "VolumeOptions": device});
        match self.rng.random_range(0..8) {
            0 => mounts("bind", "/"),
            1 => container(json!({"Mounts": [volume]})),
            2 => container(json!({"CapabilityAdd": ["CAP_SYS_ADMIN"]})),
            3 => container(json!({"Labels": {"shoal.privileged": "true"}})),
            4 => joins(&[self.pick(&["host", "bridge", "none"])], &[]),
            5 => label("traefik.http.routers.web.rule", "Host(`example.com`)"),
            6 if owner != Administrator => label("shoal.priority", "100"),
            _ => json!({"Mode": {"Global": {}}, "EndpointSpec": {"Mode": "dnsrr"}}),
        }
    }
}
