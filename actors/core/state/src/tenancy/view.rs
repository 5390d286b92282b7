//! The part of the state that a tenant's users can see.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdMap;
use shoal_model::{ContentKind, ObjectId, ServiceId, Volume, covers_host};

use super::preview::stacks_of;
use super::volumes;
use crate::store::State;
use crate::store::addresses::vips_of;
use crate::tables::protection::Offsite;
use crate::tables::tenancy::{SLOT_TEMPLATE, Tenant, TenantGrant};

fn copy<K: Ord + Clone, V: Clone>(to: &mut OrdMap<K, V>, from: &OrdMap<K, V>, key: K) {
    if let Some(value) = from.get(&key) {
        to.insert(key, value.clone());
    }
}

impl State {
    /// Returns a state with only these tenants' objects, those granted to them, the nodes and the
    /// cluster's settings. Anything that is not copied here is invisible, including any new part of
    /// the state.
    #[must_use]
    pub fn view_of<'a>(&self, names: impl IntoIterator<Item = &'a str>) -> Self {
        let mut view = Self {
            applied: self.applied,
            needs: self.needs,
            cluster: self.cluster.clone(),
            nodes: self.nodes.clone(),
            drains: self.drains.clone(),
            remote_api: self.remote_api.clone(),
            ingress: self.ingress.for_tenants(),
            // A user can list only its own records.
            audit_log: self.audit_log.clone(),
            ..Self::default()
        };

        // These decide how many tasks a global service has.
        view.tenants.dedicated = self.tenants.dedicated.clone();

        let mut tenants = Vec::new();
        for name in names {
            view.show_users(self, name);
            tenants.extend(self.tenants.get(name));
        }

        tenants.iter().for_each(|tenant| view.show_tenant(self, tenant));
        // The pins of a shared volume depend on all visible services.
        tenants.iter().for_each(|tenant| view.show_volumes(self, tenant));
        view
    }

    fn show_tenant(&mut self, all: &Self, tenant: &Tenant) {
        self.tenants.put(Arc::new(tenant.clone()));
        for object in all.tenants.objects(&tenant.name) {
            self.tenants.set_owner(object, Some(tenant.name.clone()));
            self.show(all, object);
        }

        for object in tenant.grants.iter().flat_map(|grant| all.granted(grant)) {
            if all.tenants.owner(object).is_none() {
                self.show(all, object);
            }
        }

        for stack in &stacks_of(all, tenant) {
            self.releases.copy_stack(&all.releases, stack);
            all.stacks.get(stack).into_iter().for_each(|record| self.stacks.put(Arc::clone(record)));
            all.uploads.of_stack(stack).for_each(|upload| self.uploads.put(Arc::clone(upload)));
        }

        for source in all.sources.iter().filter(|it| tenant.stacks.contains(&it.target())) {
            self.sources.put(Arc::clone(source));
        }

        self.show_certificates(all, tenant);
    }

    /// Returns the names of a tenant's users, in alphabetical order.
    #[must_use]
    pub fn users_of(&self, tenant: &str) -> Vec<String> {
        let users = self.tokens.users().filter(|user| user.role.has_tenant(tenant));
        // A renewal adds another user with the same name.
        let names: BTreeSet<String> = users.map(|user| user.name.clone()).collect();
        names.into_iter().collect()
    }

    fn show_users(&mut self, all: &Self, tenant: &str) {
        for user in all.tokens.users().filter(|user| user.role.has_tenant(tenant)) {
            if let Some(token) = all.tokens.with_digest(&user.token) {
                self.tokens.insert(Arc::clone(token));
            }
            self.tokens.insert_user(Arc::clone(user));
        }
    }

    fn show_certificates(&mut self, all: &Self, tenant: &Tenant) {
        let is_own = |host: &str| tenant.has_host(host) || tenant.names().any(|own| covers_host(host, &own));

        for (name, certificate) in &all.ingress.certificates {
            let mut hosts = certificate.issued.iter().flat_map(|issued| &issued.names).chain([name]);
            if hosts.any(|host| is_own(host)) {
                self.ingress.certificates.insert(name.clone(), Arc::clone(certificate));
            }
        }
    }

    /// Returns the networks, secrets and configs that a grant names.
    fn granted(&self, grant: &TenantGrant) -> Vec<ObjectId> {
        let versions =
            |kind, name| self.content_versions(kind, name).into_iter().map(|it| ObjectId::Content(it.id));

        match grant {
            TenantGrant::Network(name) => {
                Vec::from_iter(self.network_named(name).map(|it| ObjectId::Network(it.id)))
            }
            TenantGrant::Secret(name) => versions(ContentKind::Secret, name).collect(),
            TenantGrant::Config(name) => versions(ContentKind::Config, name).collect(),
            _ => Vec::new(),
        }
    }

    fn show(&mut self, all: &Self, object: ObjectId) {
        match object {
            ObjectId::Service(id) => self.show_service(all, id),
            ObjectId::Network(id) => copy(&mut self.networks, &all.networks, id),
            ObjectId::Content(id) => {
                copy(&mut self.contents, &all.contents, id);
                if let Some(content) = all.content(id) {
                    self.contents_by_name.insert(content.spec.key(), id);
                }
            }
            _ => {}
        }
    }

    fn show_service(&mut self, all: &Self, id: ServiceId) {
        copy(&mut self.services, &all.services, id);
        copy(&mut self.schedules, &all.schedules, id);
        copy(&mut self.scales, &all.scales, id);
        copy(&mut self.manually_scaled_at, &all.manually_scaled_at, id);
        copy(&mut self.rollouts, &all.rollouts, id);
        copy(&mut self.changes, &all.changes, ObjectId::Service(id));

        for (number, spec) in all.revisions(id) {
            self.revisions.insert((id, number), Arc::clone(spec));
        }
        if let Some(service) = all.service(id) {
            self.index_service(service);
            self.addresses.extend(vips_of(service));
        }

        for task in all.tasks_of_service(id) {
            self.tasks.insert(task.id, Arc::clone(task));
            self.index_task(task);
            copy(&mut self.replacements, &all.replacements, task.id);
            copy(&mut self.stop_records, &all.stop_records, task.id);
        }
    }

    fn show_volumes(&mut self, all: &Self, tenant: &Tenant) {
        for node in all.node_volumes.keys() {
            self.node_volumes.entry(*node).or_default();
        }

        let of_stacks = tenant.stacks.iter().map(|stack| format!("{stack}_"));
        let of_grants = volumes::granted(tenant).map(|name| volumes::literal_start(name).to_owned());
        for prefix in of_stacks.chain(tenant.preview_prefix()).chain(of_grants) {
            for (name, volume) in volumes::starting_with(all, prefix) {
                if all.is_volume_of(tenant, name) {
                    self.show_volume(all, tenant, name, Arc::clone(volume));
                }
            }
        }

        // A tenant only learns whether the cluster has a destination, and writes to it.
        let offsite = Offsite { is_read_only: all.protection.is_read_only(), ..Offsite::default() };
        self.protection.offsite = all.protection.offsite.as_ref().map(|_| Arc::new(offsite));

        for volume_move in all.volume_moves() {
            if volume_move.volumes.iter().all(|name| self.volumes.contains_key(name)) {
                self.volume_moves.insert(volume_move.id, Arc::clone(volume_move));
            }
        }
    }

    fn show_volume(&mut self, all: &Self, tenant: &Tenant, name: &str, mut volume: Arc<Volume>) {
        // Other owners can use a granted volume too.
        if all.tenants.reserving(name).is_none() {
            let is_own = |service: &String| self.service_named(service).is_some() || tenant.has_name(service);
            let volume = Arc::make_mut(&mut volume);

            volume.pins.retain(|service, _| is_own(service));
            for copy in volume.copies.values_mut() {
                copy.created_by.take_if(|service| !is_own(service));
            }
        }

        for node in volume.copies.keys() {
            self.node_volumes.entry(*node).or_default().insert(name.to_owned());
        }
        self.volumes.insert(name.to_owned(), volume);
        copy(&mut self.protection.volumes, &all.protection.volumes, name.to_owned());
    }

    /// Returns whether the volume has the tenant's prefix, or is granted to it.
    #[must_use]
    pub fn is_volume_of(&self, tenant: &Tenant, volume: &str) -> bool {
        match self.tenants.reserving(volume) {
            Some(holder) => holder.name == tenant.name,
            None => volumes::granted(tenant).any(|granted| stands_for(granted, volume)),
        }
    }
}

/// Returns whether the name in a grant is `volume`, or expands to it for some slot.
fn stands_for(granted: &str, volume: &str) -> bool {
    let Some((start, end)) = granted.split_once(SLOT_TEMPLATE) else { return granted == volume };

    let slot = volume.strip_prefix(start).and_then(|rest| rest.strip_suffix(end));
    slot.is_some_and(|slot| slot.parse::<u64>().is_ok())
}
