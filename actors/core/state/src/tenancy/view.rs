//! The part of the state that a tenant's users can see.

use std::sync::Arc;

use imbl::OrdMap;
use shoal_model::{ContentKind, ObjectId, ServiceId, covers_host};

use super::profile::volumes_from;
use crate::store::State;
use crate::store::addresses::vips_of;
use crate::tables::ingress::Ingress;
use crate::tables::tenancy::{SLOT_TEMPLATE, Tenant, TenantGrant};

fn copy<K: Ord + Clone, V: Clone>(to: &mut OrdMap<K, V>, from: &OrdMap<K, V>, key: K) {
    to.extend(from.get(&key).cloned().map(|value| (key, value)));
}

impl State {
    /// Returns a state with only a tenant's objects, those granted to it, the nodes and the
    /// cluster's settings. Anything that is not copied here is invisible, including any new part of
    /// the state.
    #[must_use]
    pub fn view_of(&self, tenant: &str) -> Self {
        let mut view = Self {
            applied: self.applied,
            needs: self.needs,
            cluster: self.cluster.clone(),
            nodes: self.nodes.clone(),
            drains: self.drains.clone(),
            remote_api: self.remote_api.clone(),
            ingress: Ingress { settings: self.ingress.settings.clone(), ..Ingress::default() },
            // A user can list only its own records.
            audit_log: self.audit_log.clone(),
            ..Self::default()
        };
        for user in self.tokens.users().filter(|user| user.role.tenant() == Some(tenant)) {
            self.tokens
                .with_digest(&user.token)
                .into_iter()
                .for_each(|it| view.tokens.insert(Arc::clone(it)));
            view.tokens.insert_user(Arc::clone(user));
        }
        let Some(tenant) = self.tenants.get(tenant) else { return view };
        view.tenants.put(Arc::new(tenant.clone()));
        for object in self.tenants.objects(&tenant.name) {
            view.tenants.set_owner(object, Some(tenant.name.clone()));
            view.show(self, object);
        }
        let shared = tenant.grants.iter().flat_map(|grant| self.granted(grant));
        shared.filter(|it| self.tenants.owner(*it).is_none()).for_each(|object| view.show(self, object));
        view.show_volumes(self, tenant);
        let certificates = self.ingress.certificates.iter().filter(|(name, certificate)| {
            let mut names = certificate.issued.iter().flat_map(|issued| &issued.names).chain([*name]);
            names.any(|name| tenant.has_host(name) || tenant.names().any(|own| covers_host(name, &own)))
        });
        view.ingress.certificates = certificates.map(|(name, it)| (name.clone(), Arc::clone(it))).collect();
        view
    }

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
                self.contents_by_name.extend(all.content(id).map(|it| (it.spec.key(), id)));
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
        self.revisions.extend(all.revisions(id).map(|(number, spec)| ((id, number), Arc::clone(spec))));
        if let Some(service) = all.service(id) {
            self.services_by_name.insert(service.spec.name.clone(), id);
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
        self.node_volumes =
            all.node_volumes.keys().map(|node| (*node, imbl::OrdSet::<String>::new())).collect();
        let granted = tenant.grants.iter().filter_map(|grant| match grant {
            TenantGrant::Volume(name) => name.split(SLOT_TEMPLATE).next().map(str::to_owned),
            _ => None,
        });
        let prefixes = tenant.stacks.iter().map(|stack| format!("{stack}_")).chain(granted);
        let candidates = prefixes.flat_map(|prefix| volumes_from(all, prefix));
        for (name, volume) in candidates.filter(|(name, _)| all.is_volume_of(tenant, name)) {
            let mut volume = Arc::clone(volume);
            // Other owners can use a granted volume too.
            let is_own = |service: &String| self.service_named(service).is_some() || tenant.has_name(service);
            if all.tenants.reserving(name).is_none() {
                let volume = Arc::make_mut(&mut volume);
                volume.pins.retain(|service, _| is_own(service));
                volume.copies.values_mut().for_each(|copy| _ = copy.created_by.take_if(|it| !is_own(it)));
            }
            volume
                .copies
                .keys()
                .for_each(|node| _ = self.node_volumes.entry(*node).or_default().insert(name.clone()));
            self.volumes.insert(name.clone(), volume);
            copy(&mut self.protection.volumes, &all.protection.volumes, name.clone());
        }
        // A tenant only learns whether the cluster has a destination.
        self.protection.offsite = all.protection.offsite.as_ref().map(|_| Arc::default());
        let moves =
            all.volume_moves().filter(|it| it.volumes.iter().all(|name| self.volumes.contains_key(name)));
        self.volume_moves = moves.map(|it| (it.id, Arc::clone(it))).collect();
    }

    /// Returns whether the volume has the tenant's prefix, or is granted to it.
    #[must_use]
    pub fn is_volume_of(&self, tenant: &Tenant, volume: &str) -> bool {
        let is_granted = |grant: &TenantGrant| {
            let TenantGrant::Volume(name) = grant else { return false };
            let Some((start, end)) = name.split_once(SLOT_TEMPLATE) else { return name == volume };
            volume
                .strip_prefix(start)
                .and_then(|it| it.strip_suffix(end))
                .is_some_and(|it| it.parse::<u64>().is_ok())
        };
        self.tenants
            .reserving(volume)
            .map_or_else(|| tenant.grants.iter().any(is_granted), |it| it.name == tenant.name)
    }
}
