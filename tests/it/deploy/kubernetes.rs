//! Checks the manifests that kubectl renders against Kubernetes' schemas and against each other.

use super::compose::{assert_buckets_fit, assert_leases_fit, make_keys, validate};
use crate::support::daemon::QUORATE;
use crate::support::tools::{file, root, run, tool, try_to_run, yaml};
use serde_json::{Map, Value};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The version whose schemas the manifests are checked by.
const KUBERNETES: &str = "1.32";
const REGIONS: [&str; 3] = ["ap-south", "eu-west", "us-east"];

/// One region's objects.
struct Objects {
    folder: tempfile::TempDir,
    all: Vec<Value>,
}

impl Objects {
    /// What `kubectl apply -k` would send, with keys generated as the README describes.
    fn of(region: &str) -> Self {
        Self::with(region, |own| own)
    }

    /// Also the sidecar example, added with the README's lines.
    fn with_sidecar(region: &str) -> Self {
        let readme = file("deploy/kubernetes/README.md");
        let section = readme.split_once("## A sidecar").expect("the section").1;
        let lines: Vec<&str> = section.lines().filter_map(|line| line.strip_prefix("    ")).collect();
        Self::with(region, |own| own + &lines.join("\n"))
    }

    /// Also the standby, added with the README's lines.
    fn with_standby(region: &str) -> Self {
        let readme = file("deploy/kubernetes/README.md");
        let section = readme.split_once("## A standby").expect("the section").1;
        let component = section.lines().find_map(|line| line.strip_prefix("    ")).expect("the component");
        let secret = section.split("```").nth(1).expect("the secret").replace("\n   ", "\n");
        Self::with(region, |own| {
            own.replace("secretGenerator:", &secret.replace("yaml", "secretGenerator:")) + component
        })
    }

    fn with(region: &str, edit: impl FnOnce(String) -> String) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let copy = folder.path().join("kubernetes");
        run(Command::new("cp").arg("-r").arg(root().join("deploy/kubernetes")).arg(&copy));
        let overlay = copy.join("overlays").join(region);
        assert!(!overlay.join("secrets").exists(), "keys are not part of the repository");
        let standby = format!("{region}-standby");
        make_keys(
            &copy.join("keys"),
            &[&format!("{region}:quorate.{region}.example"), &format!("{standby}:standby.{region}.example")],
        );
        std::fs::rename(copy.join("keys").join(region), overlay.join("secrets")).expect("keys");
        std::fs::rename(copy.join("keys").join(standby), overlay.join("secrets/standby")).expect("keys");
        let own = file(&format!("deploy/kubernetes/overlays/{region}/kustomization.yaml"));
        std::fs::write(overlay.join("kustomization.yaml"), edit(own)).expect("a file");
        std::fs::write(overlay.join("envoy.yaml"), file("deploy/envoy.yaml")).expect("a file");
        let out = folder.path().join("out");
        std::fs::create_dir(&out).expect("a folder");
        run(Command::new("kubectl").arg("kustomize").arg(&overlay).arg("-o").arg(&out));
        let read = |file: PathBuf| yaml(&std::fs::read_to_string(file).expect("an object"));
        let all = files(&out).into_iter().map(read).collect();
        Self { folder, all }
    }

    fn out(&self) -> PathBuf {
        self.folder.path().join("out")
    }

    fn kind<'a>(&'a self, kind: &'a str) -> impl Iterator<Item = &'a Value> {
        self.all.iter().filter(move |object| object["kind"] == kind)
    }

    fn named(&self, kind: &str, name: &str) -> &Value {
        let is_it = |object: &&Value| object["kind"] == kind && object["metadata"]["name"] == name;
        self.all.iter().find(is_it).unwrap_or_else(|| panic!("no {kind} {name}"))
    }

    fn workloads(&self) -> impl Iterator<Item = &Value> {
        self.kind("StatefulSet").chain(self.kind("Deployment"))
    }

    /// The workloads that a selector with `matchLabels` and `In` expressions picks, by name.
    fn selected(&self, selector: &Value) -> Vec<&str> {
        let pods = self.pods(&selector["matchLabels"]);
        let picks = |pod: &Value| {
            let label = |rule: &Value| &pod["metadata"]["labels"][rule["key"].as_str().expect("a key")];
            pods.contains(&pod)
                && list(&selector["matchExpressions"])
                    .all(|rule| list(&rule["values"]).any(|v| v == label(rule)))
        };
        let picked = self.workloads().filter(|set| picks(&set["spec"]["template"]));
        picked.filter_map(|set| set["metadata"]["name"].as_str()).collect()
    }

    /// A workload's network rules.
    fn rules(&self, name: &str, direction: &str) -> Vec<&Value> {
        let policies = self.kind("NetworkPolicy").map(|policy| &policy["spec"]);
        let own = policies.filter(|policy| self.selected(&policy["podSelector"]).contains(&name));
        own.flat_map(|policy| list(&policy[direction])).collect()
    }

    fn ports(&self, name: &str, direction: &str) -> BTreeSet<u64> {
        let ports = self.rules(name, direction).into_iter().flat_map(|rule| list(&rule["ports"]));
        ports.filter_map(|p| p["port"].as_u64()).collect()
    }

    fn clients_of_redis(&self) -> BTreeSet<&str> {
        let peers = self.rules("redis", "ingress").into_iter().flat_map(|rule| list(&rule["from"]));
        peers.flat_map(|peer| self.selected(&peer["podSelector"])).collect()
    }

    /// The templates of pods that a selector's labels match.
    fn pods(&self, selector: &Value) -> Vec<&Value> {
        let wanted = selector.as_object().cloned().unwrap_or_default();
        let templates = self.workloads().map(|set| &set["spec"]["template"]);
        templates.filter(|pod| holds_all(&pod["metadata"]["labels"], &wanted)).collect()
    }
}

fn files(folder: &Path) -> Vec<PathBuf> {
    let mut files: Vec<_> =
        std::fs::read_dir(folder).expect("a folder").map(|f| f.expect("a file").path()).collect();
    files.sort();
    files
}

fn holds_all(labels: &Value, wanted: &Map<String, Value>) -> bool {
    wanted.iter().all(|(key, value)| labels.get(key) == Some(value))
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn containers(workload: &Value) -> impl Iterator<Item = &Value> {
    let pod = &workload["spec"]["template"]["spec"];
    list(&pod["initContainers"]).chain(list(&pod["containers"]))
}

#[test]
fn each_region_has_an_overlay_that_passes_the_schemas() {
    let overlays: Vec<String> = files(&root().join("deploy/kubernetes/overlays"))
        .iter()
        .map(|f| f.file_name().expect("a name").to_string_lossy().into_owned())
        .collect();
    assert_eq!(overlays, REGIONS);
    let check = |files: Vec<PathBuf>| {
        let mut command = Command::new("python3");
        command.env("PYTHONPATH", tool("kubernetes-validate"));
        command.args(["-m", "kubernetes_validate", "--strict", "-k", KUBERNETES]).args(files);
        try_to_run(&mut command)
    };
    for (region, with) in REGIONS.into_iter().zip([Objects::of, Objects::with_sidecar, Objects::with_standby])
    {
        let objects = with(region);
        assert!(objects.all.len() > 10, "{}", objects.all.len());
        let (right, said) = check(files(&objects.out()));
        assert!(right, "{region}: {said}");
        let passed = said.lines().filter(|line| line.contains(" passed ")).count();
        assert_eq!(passed, objects.all.len(), "{said}");
        // The validator rejects a misspelt key.
        let wrong = objects.folder.path().join("wrong.yaml");
        let service =
            std::fs::read_to_string(objects.out().join("v1_service_quorate.yaml")).expect("a service");
        std::fs::write(&wrong, service.replace("targetPort", "targetport")).expect("a file");
        assert!(!check(vec![wrong]).0);
    }
}

#[test]
fn the_daemon_accepts_each_regions_configuration() {
    let region =
        yaml(&std::fs::read_to_string(root().join("deploy/kubernetes/base/region.yaml")).expect("a file"));
    let urls: BTreeSet<_> =
        region["cluster"]["regions"].as_object().expect("regions").keys().map(String::as_str).collect();
    assert_eq!(urls, REGIONS.into());
    for name in REGIONS {
        let objects = Objects::of(name);
        let pod = &objects.named("StatefulSet", "quorate")["spec"]["template"];
        let container = &pod["spec"]["containers"][0];
        let mut variables = list(&container["env"]);
        assert!(variables.any(|v| v["name"] == "QUORATE_REGION" && v["value"] == name), "{container}");
        // Validate the files that the pod mounts.
        let config = objects.kind("ConfigMap").next().expect("a configuration");
        let folder = objects.folder.path().join("etc");
        std::fs::create_dir(&folder).expect("a folder");
        for (file, text) in config["data"].as_object().expect("files") {
            std::fs::write(folder.join(file), text.as_str().expect("text")).expect("a file");
        }
        for file in ["region.yaml", "policies.yaml"] {
            let said = validate(&folder.join(file).display().to_string(), name);
            assert!(said.contains("valid") || said.contains("at most"), "{said}");
        }
        // Every file that the configuration names is mounted.
        let secret = objects.kind("Secret").next().expect("a secret");
        for path in [
            &region["peer_tls"]["cert"],
            &region["peer_tls"]["key"],
            &region["peer_tls"]["ca"],
            &list(&container["env"]).find(|v| v["name"] == "QUORATE_ADMIN_TOKEN_FILE").expect("a token")["value"],
        ] {
            let key = path.as_str().and_then(|p| p.strip_prefix("/run/quorate/")).expect("a secret");
            assert!(secret["data"][key].is_string(), "{key}");
        }
        assert!(list(&container["volumeMounts"]).any(|m| m["mountPath"] == "/run/quorate"));
        let hosts = format!("https://quorate.{name}.example:8082");
        assert_eq!(region["cluster"]["regions"][name], hosts.as_str());
        let peer = objects.named("Service", "quorate-peer");
        let annotation = &peer["metadata"]["annotations"]["external-dns.alpha.kubernetes.io/hostname"];
        assert_eq!(*annotation, format!("quorate.{name}.example"));
    }
}

#[test]
fn objects_refer_to_each_other_consistently() {
    assert_consistent(&Objects::with_sidecar("us-east"), &["quorate", "redis"]);
    assert_consistent(&Objects::with_standby("us-east"), &["quorate-standby", "quorate", "redis"]);
}

fn assert_consistent(objects: &Objects, evicted_in_turn: &[&str]) {
    for set in objects.kind("StatefulSet") {
        assert_eq!(set["spec"]["replicas"], 1, "a region has one member and one Redis");
        objects.named("Service", set["spec"]["serviceName"].as_str().expect("a service"));
    }
    for (set, container) in objects.workloads().flat_map(|set| containers(set).map(move |c| (set, c))) {
        let (name, pod) = (&set["metadata"]["name"], &set["spec"]["template"]);
        let selector = set["spec"]["selector"]["matchLabels"].as_object().expect("a selector");
        assert!(holds_all(&pod["metadata"]["labels"], selector), "{name}");
        if container["name"] == "quorate" {
            let variable =
                |name: &str| list(&container["env"]).find(|v| v["name"] == name)?["value"].as_str();
            let limit = container["resources"]["limits"]["memory"].as_str();
            assert_leases_fit(
                limit.and_then(|limit| limit.strip_suffix("Mi")?.parse().ok()).expect("a limit in Mi"),
                variable("QUORATE_CALLER_LIMITS__LEASE_MEMORY_MIB"),
                variable("QUORATE_ROLE") == Some("replica"),
            );
        }
        let ports: BTreeSet<&str> = list(&container["ports"]).filter_map(|p| p["name"].as_str()).collect();
        for probe in ["startupProbe", "livenessProbe", "readinessProbe"] {
            if let Some(port) = container[probe]["httpGet"]["port"].as_str() {
                assert!(ports.contains(port), "{name}: {probe}");
            }
        }
        let volumes = list(&pod["spec"]["volumes"]).map(|v| &v["name"]);
        let claims = list(&set["spec"]["volumeClaimTemplates"]).map(|c| &c["metadata"]["name"]);
        let volumes: Vec<_> = volumes.chain(claims).collect();
        for mount in list(&container["volumeMounts"]) {
            assert!(volumes.contains(&&mount["name"]), "{name}: {mount}");
        }
        for volume in list(&pod["spec"]["volumes"]) {
            if let Some(secret) = volume["secret"]["secretName"].as_str() {
                objects.named("Secret", secret);
            }
            if let Some(config) = volume["configMap"]["name"].as_str() {
                objects.named("ConfigMap", config);
            }
        }
        // The requirements of the namespace's `restricted` pod security level.
        let (pod, own) = (&pod["spec"]["securityContext"], &container["securityContext"]);
        assert_eq!(pod["runAsNonRoot"], true);
        assert_eq!(pod["seccompProfile"]["type"], "RuntimeDefault");
        assert_eq!(own["allowPrivilegeEscalation"], false);
        assert_eq!(own["capabilities"]["drop"], serde_json::json!(["ALL"]));
    }
    for service in objects.kind("Service") {
        let pods = objects.pods(&service["spec"]["selector"]);
        let name = &service["metadata"]["name"];
        let serves_callers = name == "quorate" || name == "quorate-headless";
        assert_eq!(pods.len(), if serves_callers { 2 } else { 1 }, "{name}");
        for pod in pods {
            let ports: Vec<_> = list(&pod["spec"]["containers"][0]["ports"]).map(|p| &p["name"]).collect();
            assert!(
                list(&service["spec"]["ports"]).all(|port| ports.contains(&&port["targetPort"])),
                "{name}"
            );
        }
    }
    let budget = |name| objects.selected(&objects.named("PodDisruptionBudget", name)["spec"]["selector"]);
    assert_eq!(budget("quorate"), evicted_in_turn);
    assert_eq!(budget("quorate-replica"), ["quorate-replica"]);
    let redis = &objects.named("StatefulSet", "redis")["spec"]["template"]["spec"]["containers"][0];
    assert_buckets_fit("deploy/kubernetes/base/region.yaml", &redis["args"]);
}

/// Validates the region file under the variables of a daemon in eu-west.
fn validate_pod(objects: &Objects, workload: &Value) -> String {
    let (pod, daemon) = (&workload["spec"]["template"], containers(workload).next().expect("a daemon"));
    assert!(daemon["image"].as_str().is_some_and(|image| image.starts_with("registry.example/")));
    let mut command = Command::new(QUORATE);
    for variable in list(&daemon["env"]) {
        let path = variable["valueFrom"]["fieldRef"]["fieldPath"].as_str();
        let label = path.and_then(|path| path.split('\'').nth(1)).map(|key| &pod["metadata"]["labels"][key]);
        let value = label.unwrap_or(&variable["value"]).as_str().expect("a value");
        command.env(variable["name"].as_str().expect("a name"), value);
    }
    if command.get_envs().any(|(name, _)| name == "QUORATE_ADMIN_TOKEN_FILE") {
        command.env(
            "QUORATE_ADMIN_TOKEN_FILE",
            objects.folder.path().join("kubernetes/overlays/eu-west/secrets/admin-token"),
        );
    }
    run(command.args(["validate", "deploy/kubernetes/base/region.yaml"]))
}

#[test]
fn replicas_need_no_secrets_and_scale_over_zones() {
    let objects = Objects::with_sidecar("eu-west");
    for deployment in objects.kind("Deployment") {
        let said = validate_pod(&objects, deployment);
        assert!(said.contains("replica") && said.contains("eu-west"), "{said}");
    }
    let target = &objects.named("HorizontalPodAutoscaler", "quorate-replica")["spec"]["scaleTargetRef"];
    let replicas = &objects.named("Deployment", target["name"].as_str().expect("a name"))["spec"];
    assert!(replicas["replicas"].is_null(), "the autoscaler owns the number");
    assert_eq!(replicas["strategy"]["rollingUpdate"]["maxUnavailable"], 0);
    let spread = &replicas["template"]["spec"]["topologySpreadConstraints"][0];
    assert_eq!(spread["topologyKey"], "topology.kubernetes.io/zone");
    assert_eq!(objects.selected(&spread["labelSelector"]), ["quorate-replica"]);
}

#[test]
fn the_network_lets_through_what_is_needed_and_denies_the_rest() {
    let objects = Objects::with_sidecar("us-east");
    let all = objects.named("NetworkPolicy", "nobody");
    assert_eq!(all["spec"]["podSelector"], serde_json::json!({}), "it is about every pod");
    for (kind, name, sends_to) in [
        ("StatefulSet", "quorate", vec![53, 4317, 6379, 8082]),
        ("Deployment", "quorate-replica", vec![53, 4317, 6379]),
        ("StatefulSet", "redis", vec![]),
    ] {
        let open = containers(objects.named(kind, name)).flat_map(|container| list(&container["ports"]));
        let open = open.filter_map(|p| p["containerPort"].as_u64()).collect();
        assert_eq!(objects.ports(name, "ingress"), open, "{name}: each port has its callers");
        assert_eq!(objects.ports(name, "egress"), sends_to.into_iter().collect(), "{name}");
    }
    assert_eq!(objects.clients_of_redis(), ["gateway", "quorate", "quorate-replica"].into());
}

#[test]
fn the_standby_has_the_members_network_but_its_own_node_and_certificate() {
    let objects = Objects::with_standby("eu-west");
    let [member, standby] = ["quorate", "quorate-standby"].map(|name| objects.named("StatefulSet", name));
    let said = validate_pod(&objects, standby);
    assert!(said.contains("standby") && said.contains("eu-west"), "{said}");
    for direction in ["ingress", "egress"] {
        assert_eq!(objects.rules("quorate-standby", direction), objects.rules("quorate", direction));
    }
    assert!(objects.clients_of_redis().contains("quorate-standby"));

    let pods = [member, standby].map(|set| &set["spec"]["template"]["spec"]);
    let apart = &pods[1]["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"][0];
    assert_eq!(objects.selected(&apart["labelSelector"]), ["quorate"]);
    let [members, own] = pods.map(|pod| {
        let name = list(&pod["volumes"]).find_map(|volume| volume["secret"]["secretName"].as_str());
        objects.named("Secret", name.expect("a secret"))["data"].as_object().expect("files")
    });
    for (file, content) in members {
        assert_eq!(own[file] != *content, file.starts_with("tls."), "{file}");
    }
}
