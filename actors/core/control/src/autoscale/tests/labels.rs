use shoal_model::labels::{ExternalMetric, LabelError, ScaleOptions};

use super::*;

fn read(labels: &[(&str, &str)]) -> Result<Option<ScaleOptions>, LabelError> {
    ScaleOptions::from_labels(&spec(labels, 1).labels)
}

#[test]
fn scale_labels_are_parsed() {
    assert_eq!(read(&[("shoal.scaled", "yes"), ("shoal.drain", "1s")]), Ok(None));
    let options = read(&[
        ("shoal.scale", "0..5"),
        ("shoal.scale.connections", "50"),
        ("shoal.scale.cpu", "70%"),
        ("shoal.scale.latency", "250ms"),
        ("shoal.scale.memory", "80%"),
        ("shoal.scale.requests", "0.5"),
        ("shoal.scale.url", "http://queue:8080/length"),
        ("shoal.scale.value", "100"),
    ]);
    let options = options.unwrap().unwrap();
    let url = "http://queue:8080/length".to_owned();
    assert_eq!((options.min, options.max), (0, 5));
    assert_eq!(options.external, Some(ExternalMetric { url, target: 100.0 }));
    let targets: Vec<f64> = options.targets.values().copied().collect();
    assert_eq!(targets, [0.7, 0.8, 50.0, 0.5, 0.25]);
}

#[test]
fn invalid_scale_labels_are_rejected() {
    let cpu = ("shoal.scale.cpu", "70%");
    for (labels, label, expected) in [
        (vec![cpu], "shoal.scale.cpu", "requires shoal.scale"),
        (vec![("shoal.scale", "2..10")], "shoal.scale", "add a target"),
        (vec![("shoal.scale", "10..2"), cpu], "shoal.scale", "such as 2..10"),
        (vec![("shoal.scale", "0..0"), cpu], "shoal.scale", "such as 2..10"),
        (vec![("shoal.scale", "1..10001"), cpu], "shoal.scale", "at most 10000"),
        (vec![("shoal.scale", "3"), cpu], "shoal.scale", "such as 2..10"),
    ] {
        let error = read(&labels).unwrap_err();
        assert!(
            error.label == label && error.problem.contains(expected),
            "wrong error for labels {labels:?}: {error}"
        );
    }
    for (label, text, expected) in [
        ("shoal.scale.cpu", "0.7", "such as 70%"),
        ("shoal.scale.cpu", "0%", "such as 70%"),
        ("shoal.scale.memory", "2000%", "such as 70%"),
        ("shoal.scale.connections", "0", "such as 100"),
        ("shoal.scale.connections", "nan", "such as 100"),
        ("shoal.scale.requests", "-1", "such as 100"),
        ("shoal.scale.requests", "inf", "such as 100"),
        ("shoal.scale.latency", "fast", "such as 250ms"),
        ("shoal.scale.latency", "0ms", "such as 250ms"),
        ("shoal.scale.url", "queue:8080", "starts with http://"),
        ("shoal.scale.url", "http://", "starts with http://"),
        ("shoal.scale.url", "https:///path", "or https://"),
        ("shoal.scale.value", "10", "requires shoal.scale.url"),
    ] {
        let error = read(&[("shoal.scale", "1..3"), (label, text)]).unwrap_err();
        assert!(
            error.label == label && error.problem.contains(expected),
            "wrong error for {label}={text}: {error}"
        );
    }
    let without_value = read(&[("shoal.scale", "1..3"), ("shoal.scale.url", "http://a")]).unwrap_err();
    assert_eq!(without_value.label, "shoal.scale.value");
}

#[test]
fn scale_labels_incompatible_with_service_spec_are_rejected() {
    let fit = |labels: &[(&str, &str)], change: &dyn Fn(&mut ServiceSpec)| {
        let mut spec = spec(labels, 1);
        change(&mut spec);
        ScaleOptions::from_labels(&spec.labels)
            .unwrap()
            .unwrap()
            .fit(&spec)
            .map_err(|error| error.to_string())
    };
    let unpublished = |spec: &mut ServiceSpec| spec.endpoint.ports.clear();
    let unreserved = |spec: &mut ServiceSpec| spec.task = Arc::default();
    let limited = |spec: &mut ServiceSpec| {
        let mut task = TaskSpec::default();
        task.resources.limits.nano_cpus = 5;
        spec.task = Arc::new(task);
    };
    let cpu = [("shoal.scale", "1..3"), ("shoal.scale.cpu", "70%")];
    assert_eq!(fit(&cpu, &|_| ()), Ok(()));
    assert_eq!(fit(&cpu, &limited), Ok(()));
    assert!(fit(&cpu, &unreserved).unwrap_err().contains("add --reserve-cpu or --limit-cpu"));
    assert!(fit(&cpu, &|spec| spec.mode = ServiceMode::Global).unwrap_err().contains("only replicated"));
    assert!(fit(&cpu, &|spec| spec.mode = ServiceMode::GlobalJob).unwrap_err().contains("only replicated"));
    let latency = [("shoal.scale", "1..3"), ("shoal.scale.latency", "1s")];
    assert!(fit(&latency, &unpublished).unwrap_err().contains("publish a port in ingress mode"));
    let to_zero = [("shoal.scale", "0..3"), ("shoal.scale.cpu", "70%")];
    assert_eq!(fit(&to_zero, &|_| ()), Ok(()));
    assert!(fit(&to_zero, &unpublished).unwrap_err().contains("nothing would wake the service"));
}
