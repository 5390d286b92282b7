//! Applies the same operations to both sides and compares the results.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};
use shoal_tests::http::HttpResponse;
use shoal_tests::wait;

use super::cases::{self, Case, Cases, Expected};
use super::side::{POLL, Side, compare, id_of, is_accepted};

/// Number of operations in a sequence, after the service was created.
const STEPS: usize = 10;
/// Number of generated specs per seed that are stored but not run.
const STORED_SPECS: usize = 40;
/// Maximum number of cases in a generated spec.
const COMBINED_MAX: usize = 12;
/// How long a task that must never run is watched.
const WATCHED: Duration = Duration::from_secs(3);

pub(super) struct Pair {
    pub(super) swarm: Side,
    pub(super) shoal: Side,
    cases: Cases,
    /// The minor API version of Swarm's engine.
    version: u32,
}

impl Pair {
    pub(super) fn new(swarm: Side, shoal: Side) -> Result<Self> {
        Ok(Self { version: swarm.api_version()?, swarm, shoal, cases: Cases::parse()? })
    }

    pub(super) fn both<T>(&self, action: impl Fn(&Side) -> Result<T>) -> Result<(T, T)> {
        Ok((action(&self.swarm).context("in Swarm")?, action(&self.shoal).context("in Shoal")?))
    }

    /// Compares the result of `read` on each side, for a spec that includes `cases`.
    pub(super) fn compare(&self, cases: &[&Case], read: impl Fn(&Side) -> Result<Value>) -> Result<()> {
        let (swarm, shoal) = self.both(read)?;
        let mut allowed = self.cases.allowed_with(cases);
        // Shoal always responds like a current engine.
        allowed.extend(
            (self.version < 44).then_some("spec.TaskTemplate.ContainerSpec.Privileges.NoNewPrivileges"),
        );
        compare(&swarm, &shoal, &allowed)
    }

    /// Sends a request to both sides, which must agree on whether it is valid. Returns whether it
    /// is.
    fn agree(&self, request: impl Fn(&Side) -> Result<HttpResponse>) -> Result<bool> {
        let (swarm, shoal) = self.both(request)?;
        ensure!(is_accepted(&swarm) == is_accepted(&shoal), "{}", describe(&swarm, &shoal));
        Ok(is_accepted(&swarm))
    }

    fn usable(&self) -> impl Iterator<Item = &Case> {
        self.cases.all.iter().filter(|case| case.since <= self.version)
    }

    /// Checks every case on its own. With `replicas` above zero, the containers are compared too.
    pub(super) fn check_cases(&self, replicas: u64) -> Result<()> {
        let check = |case: &Case| {
            let error = self.check_spec(&format!("case{}", case.line), replicas, &[case]).err()?;
            Some(format!("cases.txt:{}: {}\n    {error:#}", case.line, case.fields))
        };
        let failures: Vec<_> = self.usable().filter_map(check).collect();
        ensure!(failures.is_empty(), "{} cases failed:\n{}", failures.len(), failures.join("\n"));
        Ok(())
    }

    /// Creates an object from `cases` on both sides, compares the results and removes it.
    fn check_spec(&self, name: &str, replicas: u64, cases: &[&Case]) -> Result<()> {
        let noun = cases.first().context("expected a case")?.noun;
        let spec = cases::spec(noun, name, replicas, cases);
        let responses = self.both(|side| side.post(&format!("/{noun}/create"), &spec))?;
        let result = self.check_created(&spec, replicas, cases, &responses);
        for (side, response) in [(&self.swarm, &responses.0), (&self.shoal, &responses.1)] {
            if is_accepted(response) {
                side.api.delete(&format!("/{noun}/{}", id_of(&response.json()?)?))?;
            }
        }
        result
    }

    fn check_created(
        &self,
        spec: &Value,
        replicas: u64,
        cases: &[&Case],
        (swarm, shoal): &(HttpResponse, HttpResponse),
    ) -> Result<()> {
        let accepted = (is_accepted(swarm), is_accepted(shoal));
        let name = spec["Name"].as_str().unwrap_or_default();
        if let [case] = cases {
            let expected = match case.expected {
                Expected::Same | Expected::Alone | Expected::Warning => (true, true),
                Expected::Invalid => (false, false),
                Expected::OnlySwarm => (true, false),
                Expected::OnlyShoal => (false, true),
            };
            ensure!(accepted == expected, "expected {:?}: {}", case.expected, describe(swarm, shoal));
            let warns = shoal.text().contains("ignoring ");
            ensure!(
                case.expected == Expected::Alone || warns == (case.expected == Expected::Warning),
                "missing or unexpected warning: {}",
                shoal.text()
            );
            if case.difference == Some("never-runs") && replicas > 0 {
                std::thread::sleep(WATCHED);
                let tasks = self.swarm.tasks(name, "")?;
                ensure!(tasks.iter().all(|it| it["Status"]["State"] != "running"), "Swarm runs this spec");
            }
        } else {
            ensure!(accepted.0 == accepted.1, "{}", describe(swarm, shoal));
        }
        if accepted != (true, true) {
            return Ok(());
        }
        let noun = cases[0].noun;
        self.compare(cases, |side| side.stored(noun, name, spec))?;
        if noun == "services" && replicas > 0 {
            self.compare(cases, |side| side.container(&side.converge(name, 1)?[0]))?;
        }
        Ok(())
    }

    /// Picks valid cases for `noun`, and with the probability `invalid` also an invalid one.
    fn generate(&self, noun: &str, invalid: f64, rng: &mut ChaCha8Rng) -> Vec<&Case> {
        let with = |tags: &[Expected]| -> Vec<_> {
            self.usable().filter(|case| case.noun == noun && tags.contains(&case.expected)).collect()
        };
        let count = rng.random_range(2..=COMBINED_MAX);
        let mut cases: Vec<_> =
            with(&[Expected::Same, Expected::Warning]).sample(rng, count).copied().collect();
        if rng.random_bool(invalid) {
            cases.extend(with(&[Expected::Invalid]).choose(rng));
        }
        cases
    }

    /// Compares generated specs of all kinds, and one sequence of operations on a running service.
    pub(super) fn check_seed(&self, seed: u64) -> Result<()> {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        for number in 0..STORED_SPECS {
            let noun = ["services", "services", "networks", "secrets", "configs"][number % 5];
            let (name, cases) = (format!("seed{seed}-{number}"), self.generate(noun, 0.2, &mut rng));
            self.check_spec(&name, 0, &cases)
                .with_context(|| cases::spec(noun, &name, 0, &cases).to_string())?;
        }
        let mut log = Vec::new();
        let result = self.check_sequence(&format!("seed{seed}"), &mut rng, &mut log);
        result.with_context(|| format!("after these operations:\n{}\n", log.join("\n")))
    }

    fn check_sequence(&self, name: &str, rng: &mut ChaCha8Rng, log: &mut Vec<String>) -> Result<()> {
        let path = format!("/services/{name}");
        // All cases so far, because rollbacks and unchanged tasks bring back earlier ones.
        let mut used = Vec::new();
        let (mut exists, mut tasks) = (false, (Vec::new(), Vec::new()));
        for step in 0..=STEPS {
            let cases = self.generate("services", if exists { 0.2 } else { 0.0 }, rng);
            let replicas = rng.random_range(1..=2);
            let spec = cases::spec("services", name, replicas, &cases);
            let change = |pointer: &'static str, value: u64| {
                move |mut spec: Value| {
                    spec.pointer_mut(pointer).into_iter().for_each(|field| *field = value.into());
                    spec
                }
            };
            let operations = [
                "update",
                "update",
                "update",
                "repeat",
                "scale",
                "force",
                "rollback",
                "rollback",
                "conflicts",
                "remove",
            ];
            let operation = if exists { operations[rng.random_range(0..operations.len())] } else { "create" };
            log.push(operation.to_owned());
            if matches!(operation, "create" | "update") {
                log.push(format!("  {spec}"));
                used.extend(cases);
            }
            match operation {
                "create" => exists = self.agree(|side| side.post("/services/create", &spec))?,
                "update" => drop(self.agree(|side| side.update(name, "", &|_| spec.clone()))?),
                "repeat" => drop(self.agree(|side| side.update(name, "", &|spec| spec))?),
                "scale" => {
                    let scale = change("/Mode/Replicated/Replicas", rng.random_range(0..=3));
                    self.agree(|side| side.update(name, "", &scale))?;
                }
                "force" => {
                    let force = change("/TaskTemplate/ForceUpdate", 100 + step as u64);
                    self.agree(|side| side.update(name, "", &force))?;
                }
                "rollback" => drop(self.agree(|side| side.update(name, "&rollback=previous", &|spec| spec))?),
                "conflicts" => self.check_conflicts(name)?,
                _ => {
                    exists = !self.agree(|side| side.api.call("DELETE", &path, None))?;
                    tasks = (Vec::new(), Vec::new());
                }
            }
            if self.agree(|side| side.api.call("GET", &path, None))? {
                tasks = self.check_service(name, &used, &tasks)?;
            }
        }
        self.agree(|side| side.api.call("DELETE", &path, None)).map(drop)
    }

    /// Sends requests that conflict with an existing service.
    fn check_conflicts(&self, name: &str) -> Result<()> {
        let spec = cases::spec("services", name, 1, &[]);
        let with = |field: &str, value: Value| {
            let mut spec = spec.clone();
            spec[field] = value;
            spec
        };
        for accepted in [
            self.agree(|side| side.post("/services/create", &spec))?,
            self.agree(|side| side.post(&format!("/services/{name}/update?version=1"), &spec))?,
            self.agree(|side| side.update(name, "", &|_| with("Name", json!("other"))))?,
            self.agree(|side| side.update(name, "", &|_| with("Mode", json!({"Global": {}}))))?,
        ] {
            ensure!(!accepted, "both accepted a conflicting request");
        }
        Ok(())
    }

    /// Compares a service's specs and containers once it has converged. Returns its tasks.
    fn check_service(&self, name: &str, used: &[&Case], before: &Tasks) -> Result<Tasks> {
        let path = format!("/services/{name}");
        for field in ["Spec", "PreviousSpec"] {
            self.compare(used, |side| Ok(json!({"spec": side.get(&path)?[field]}))).context(field)?;
        }
        let replicas = self.swarm.get(&path)?["Spec"]["Mode"]["Replicated"]["Replicas"].as_u64();
        let count = usize::try_from(replicas.context("expected a replica count")?)?;
        let tasks = self.both(|side| side.converge(name, count))?;
        for (swarm, shoal) in tasks.0.iter().zip(&tasks.1) {
            let task = |side: &Side| if std::ptr::eq(side, &self.swarm) { swarm } else { shoal };
            self.compare(used, |side| side.container(task(side)))?;
        }
        let kept = |before: &[Value], now: &[Value]| {
            now.iter().filter(|task| before.iter().any(|old| old["ID"] == task["ID"])).count()
        };
        if kept(&before.1, &tasks.1) < kept(&before.0, &tasks.0) {
            bail!("Shoal replaced a task that Swarm kept");
        }
        Ok(tasks)
    }

    /// Checks that a job completes once more after each update, even one that changes nothing.
    pub(super) fn check_job_reruns(&self) -> Result<()> {
        let mut spec = cases::spec("services", "job", 0, &[]);
        spec["Mode"] = json!({"ReplicatedJob": {}});
        spec["TaskTemplate"]["ContainerSpec"]["Args"] = json!(["true"]);
        self.both(|side| {
            let mut seen = Vec::new();
            for run in 0..2 {
                let response = match run {
                    0 => side.post("/services/create", &spec)?,
                    _ => side.update("job", "", &|spec| spec)?,
                };
                ensure!(is_accepted(&response), "{}", response.text());
                let (id, _) =
                    wait::until(&format!("run {run} of the job"), Duration::from_secs(30), POLL, || {
                        let mut tasks = side.tasks("job", "")?;
                        tasks.retain(|task| !seen.contains(&task["ID"]));
                        match &tasks[..] {
                            [task] if task["Status"]["State"] == "complete" => Ok(task["ID"].clone()),
                            _ => bail!("expected one new, complete task: {tasks:?}"),
                        }
                    })?;
                seen.push(id);
            }
            Ok(())
        })?;
        Ok(())
    }

    /// Compares the generic resources of the nodes and of tasks that reserve all of them. Both
    /// engines must have two named `gpu` resources and three `ssd`.
    pub(super) fn check_generic_resources(&self) -> Result<()> {
        self.compare(&[], |side| {
            let mut list = side.get("/nodes")?[0]["Description"]["Resources"]["GenericResources"].take();
            list.as_array_mut().context("the node has no generic resources")?.sort_by_key(Value::to_string);
            Ok(json!({"node": list}))
        })?;
        let mut spec = cases::spec("services", "gpus", 3, &[]);
        let reserve = |kind: &str| json!({"DiscreteResourceSpec": {"Kind": kind, "Value": 1}});
        spec["TaskTemplate"]["Resources"]["Reservations"]["GenericResources"] =
            json!([reserve("gpu"), reserve("ssd")]);
        ensure!(self.agree(|side| side.post("/services/create", &spec))?, "both rejected {spec}");
        self.compare(&[], |side| {
            let (tasks, _) =
                wait::until("two running tasks and one pending", Duration::from_secs(60), POLL, || {
                    let mut tasks = side.tasks("gpus", "")?;
                    tasks.sort_by_key(|task| task["Status"]["State"].to_string());
                    let states: Vec<_> = tasks.iter().map(|task| task["Status"]["State"].clone()).collect();
                    ensure!(states == ["pending", "running", "running"], "{states:?}");
                    Ok(tasks)
                })?;
            let mut variables = Vec::new();
            for task in &tasks[1..] {
                let env = side.container(task)?["container"]["Config"]["Env"].take();
                variables.extend(serde_json::from_value::<Vec<String>>(env)?);
            }
            variables.sort();
            Ok(json!({"variables": variables}))
        })
    }
}

/// The running tasks in Swarm and in Shoal.
type Tasks = (Vec<Value>, Vec<Value>);

fn describe(swarm: &HttpResponse, shoal: &HttpResponse) -> String {
    format!(
        "Swarm: {} {}; Shoal: {} {}",
        swarm.status,
        swarm.text().trim(),
        shoal.status,
        shoal.text().trim()
    )
}
