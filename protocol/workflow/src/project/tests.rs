//! The forms of an app's files, the sources of parameter values, and ARM templates.

use fleetline_expression::{FixedContext, Template};
use proptest::prelude::*;

use super::*;

fn json(text: &str) -> Value {
    parse_json(text).unwrap()
}

fn project(files: &[(&str, &str)], parameters: &str) -> Project {
    let files: Vec<_> =
        files.iter().map(|(path, text)| File { path: (*path).into(), text: (*text).into() }).collect();
    read(
        &files,
        &Inputs {
            app: "plant".into(),
            parameters: parameter_values(parameters).unwrap(),
            ..Inputs::default()
        },
    )
}

fn problems(project: &Project) -> Vec<String> {
    project.problems.iter().map(Problem::to_string).collect()
}

fn only(project: &Project) -> &WorkflowFile {
    assert_eq!((problems(project), project.workflows.len()), (vec![], 1));
    &project.workflows[0]
}

#[test]
fn each_form_gives_the_definition_a_name_and_lines() {
    for (path, text, name) in [
        ("alarm.json", "\u{feff}// note\r\n{actions: {A: {},}}", "alarm"),
        ("workflow.json", "{definition:\n{actions: {A: {}}}}", "plant"),
        ("alarm/workflow.json", "{definition:\n{actions: {A: {}}}}", "alarm"),
        ("export.json", "{properties: {definition:\n{actions: {A: {}}}}}", "export"),
        (
            "t.json",
            "{resources: {w: {type: 'microsoft.logic/workflows', name: 'n', properties: {definition:\n{actions: {A: {}}}}}}}",
            "n",
        ),
    ] {
        let project = project(&[(path, text)], "{}");
        let workflow = only(&project);
        assert_eq!((&*workflow.name, &workflow.definition), (name, &json("{actions: {A: {}}}")));
        assert_eq!(workflow.lines.line(&["actions", "A", "inputs"]), 2, "{path}");
    }
}

#[test]
fn a_standard_project_combines_its_sources_of_parameters() {
    let workflow = r#"{kind: 'stateless', definition: {actions: {A: "@{parameters('port')}@{parameters('mail')}"}, parameters: {
        a: {type: 'Int', defaultValue: 1}, b: {type: 'Int', defaultValue: 1}, c: {type: 'Int', defaultValue: 1},
        key: {type: 'SecureString', defaultValue: 'hunter2'}, open: {type: 'Int'}}}}"#;
    let parameters = r#"{B: {type: 'Int', value: 2}, c: {value: 2}, port: {type: 'Int', value: "@appsetting('PORT')"},
        mail: {type: 'String', value: '@ops'}, other: {value: "@appsetting('MISSING')"}}"#;
    let settings = "{Values: {PORT: '25', 'Workflows.w.FlowState': 'Disabled'}}";
    let files =
        [("w/workflow.json", workflow), ("parameters.json", parameters), ("local.settings.json", settings)];
    let read = project(&files, "{contentVersion: '1', parameters: {C: {value: '3'}, typo: {value: 1}}}");
    let workflow = only(&read);
    assert_eq!(
        Value::from(workflow.parameters.clone()),
        json("{a: 1, b: 2, c: 3, key: 'hunter2', port: 25, mail: '@ops'}")
    );
    assert_eq!(workflow.secure, ["key", "port"]);
    assert!(workflow.stateless && !workflow.enabled && !workflow.definition.to_json().contains("hunter2"));
    assert_eq!(read.ignored, ["parameter typo, which no workflow uses"]);
    assert_eq!(
        problems(&project(&files[..2], "{c: 'three'}")),
        [
            "w/workflow.json:2: the value of parameter c is not of type Int",
            "parameters.json:1: app setting PORT has no value: --setting PORT=…"
        ]
    );
}

#[test]
fn a_default_of_the_wrong_type_is_refused() {
    let files = [("w.json", "{actions: {}, parameters: {limit: {type: 'Int', defaultValue: 'n/a'}}}")];
    assert_eq!(
        problems(&project(&files, "{}")),
        ["w.json:1: the value of parameter limit is not of type Int"]
    );
    assert_eq!(only(&project(&files, "{limit: 5}")).parameters["limit"], Value::Int(5));
}

#[test]
fn problems_of_all_files_are_reported() {
    let files = [
        ("a/workflow.json", "{\n\"a\": }"),
        ("b/workflow.json", "{actions: {A: {},\nA: {}}}"),
        ("c/workflow.json", "[]"),
        ("B.json", "{actions: {}}"),
    ];
    let found = problems(&project(&files, "{}"));
    let expected = [
        "a/workflow.json:2: invalid JSON",
        "b/workflow.json:2: A: this name is used twice",
        "c/workflow.json:1: this is not a workflow",
        "B.json:1: b/workflow.json already has",
    ];
    assert!(
        found.len() == expected.len()
            && found.iter().zip(expected).all(|(found, start)| found.starts_with(start)),
        "{found:?}"
    );
    assert!(problems(&project(&[], "{}"))[0].contains("found no workflow"));
}

/// `INPUTS` is on line 9.
const TEMPLATE: &str = r#"{
    parameters: {site: {type: 'string', defaultValue: "[toUpper('north')]"}, limit: {type: 'int'}, key: {type: 'securestring'}, x: {}, y: {}},
    variables: {copy: [{name: 'steps', count: 2, input: "[copyIndex('steps', 1)]"}], cycle: "[variables('cycle')]", login: {type: 'Basic', password: "[parameters('key')]"}},
    resources: [{type: 'Microsoft.Web/connections', name: "[parameters('site')]", location: "[parameters('x')]"},
        {type: 'Microsoft.Logic/workflows', name: 'off', condition: '[false()]'},
        {type: 'Microsoft.Logic/workflows', name: "[concat('alarm-', parameters('site'))]", properties: {state: 'Disabled',
            parameters: {limit: {value: "[add(parameters('limit'), 1)]"}, '$connections': {value: {sql: {connectionId: "[parameters('x')]"}}}},
            definition: {parameters: {token: {type: 'String', defaultValue: "[parameters('key')]"}},
                actions: {A: {inputs: INPUTS}}}}}]}"#;

fn template(inputs: &str) -> Project {
    project(
        &[("t.json", &TEMPLATE.replace("INPUTS", &Value::from(inputs).to_json()))],
        "{limit: '90', key: '@hunter2'}",
    )
}

#[test]
fn a_template_needs_only_what_its_workflows_use() {
    let project = template("");
    let workflow = only(&project);
    assert_eq!((&*workflow.name, workflow.enabled), ("alarm-NORTH", false));
    assert_eq!(
        Value::from(workflow.parameters.clone()),
        json("{limit: 91, token: '@hunter2', '$connections': {sql: {connectionId: 'sql'}}}")
    );
    assert_eq!(
        project.ignored,
        ["Microsoft.Web/connections NORTH", "Microsoft.Logic/workflows off, whose condition is false"]
    );
}

#[test]
fn template_expressions_are_evaluated() {
    for (source, expected) in [
        ("[[a]", "[a]"),
        ("[dbo].[orders]", "[dbo].[orders]"),
        ("[format('@{{body(''{0}'')}} {1:N1}', 'B', parameters('LIMIT'))]", "@{body('B')} 90.0"),
        ("[concat(createArray(1), array(2))]", "[1,2]"),
        ("[if(true(), resourceGroup().name, parameters('x'))]", "plant"),
        (
            "[resourceId('s', 'g', 'Microsoft.Web/sites/functions', 'a', 'f')]",
            "/subscriptions/s/resourceGroups/g/providers/Microsoft.Web/sites/a/functions/f",
        ),
        (
            "[replace(resourceId('g', 'A.B/c', 'n'), subscription().id, '')]",
            "/resourceGroups/g/providers/A.B/c/n",
        ),
        ("[uri('https://a/b/c.json', padLeft(7, 3, '0'))]", "https://a/b/007"),
        ("[tryGet(union(createObject('a', 1), createObject('b', 2)), 'b')]", "2"),
        ("[variables('steps')]", "[1,2]"),
        ("[uniqueString('plant')]", "qpdc3gupita4g"),
    ] {
        assert_eq!(only(&template(source)).definition["actions"]["A"]["inputs"].to_text(), expected);
    }
}

#[test]
fn template_problems_have_their_line_and_step() {
    assert_eq!(
        problems(&template(
            "[concat(parameters('x'), parameters('y'), listKeys('a').key, variables('cycle'), copyIndex())]"
        )),
        [
            "t.json:9: A: ARM expression: copyIndex() is not supported, or not with these arguments",
            "t.json:9: A: cycle is defined in terms of itself",
            "t.json:9: A: only Azure knows listKeys(…): make it a parameter",
            "t.json:9: A: parameter x has no value: --set x=…",
            "t.json:9: A: parameter y has no value: --set y=…",
        ]
    );
    assert!(!problems(&template("[int(parameters('key'))]"))[0].contains("hunter2"));
}

#[test]
fn secrets_of_a_template_stay_out_of_the_definition() {
    for (source, expected) in [
        ("[parameters('key')]", "@hunter2"),
        ("[base64(parameters('key'))]", "QGh1bnRlcjI="),
        ("[concat('/a/@{parameters(''limit'')}?key=', parameters('key'))]", "/a/91?key=@hunter2"),
        ("[concat('@split(''', parameters('key'), ''', ''t'')?[1]')]", "er2"),
        ("[variables('login')]", r#"{"type":"Basic","password":"@hunter2"}"#),
    ] {
        let project = template(source);
        let workflow = only(&project);
        let plain: Vec<_> =
            workflow.parameters.iter().filter(|(name, _)| !workflow.secure.contains(name)).collect();
        let visible = format!("{} {plain:?}", workflow.definition);
        assert!(!visible.contains("hunter2") && !visible.contains("QGh1"), "{visible}");
        let mut context =
            FixedContext { parameters: workflow.parameters.clone().into(), ..FixedContext::default() };
        let inputs = Template::parse(&workflow.definition["actions"]["A"]["inputs"]).unwrap();
        assert_eq!(inputs.evaluate(&mut context).unwrap().to_text(), expected);
    }
}

#[test]
fn a_nested_template_uses_the_scope_that_it_asks_for() {
    let text = r#"{parameters: {n: {defaultValue: 'a'}}, resources: [{type: 'Microsoft.Resources/deployments', properties: {
        expressionEvaluationOptions: {scope: 'SCOPE'}, parameters: {n: {value: "[concat(parameters('n'), 'b')]"}},
        template: {resources: [{type: 'Microsoft.Logic/workflows', name: "[parameters('n')]", properties: {definition: {}}}]}}}]}"#;
    for (scope, name) in [("outer", "a"), ("inner", "ab")] {
        assert_eq!(only(&project(&[("t.json", &text.replace("SCOPE", scope))], "{}")).name, name);
    }
}

#[test]
fn a_nested_deployment_replaces_the_workflow_of_its_template() {
    let workflow = |version| {
        format!(
            "{{type: 'Microsoft.Logic/workflows', name: 'w', properties: {{definition: {{v: {version}}}}}}}"
        )
    };
    let nested = format!(
        "{{type: 'Microsoft.Resources/deployments', properties: {{template: {{resources: [{}]}}}}}}",
        workflow(2)
    );
    let both = |first: &str, second: &str| {
        project(&[("t.json", &format!("{{resources: [{first}, {second}]}}"))], "{}")
    };
    for read in [both(&workflow(1), &nested), both(&nested, &workflow(1))] {
        assert_eq!(only(&read).definition, json("{v: 2}"));
        assert_eq!(read.ignored, ["a definition of w that a nested deployment replaces"]);
    }
    assert!(problems(&both(&workflow(1), &workflow(2)))[0].contains("already has a workflow named w"));
}

#[test]
fn a_default_that_needs_the_time_names_its_parameter() {
    let text = r#"{parameters: {now: {defaultValue: "[utcNow('u')]"}}, resources: [
        {type: 'Microsoft.Logic/workflows', name: 'w', properties: {definition: {at: "[parameters('now')]"}}}]}"#;
    let found = problems(&project(&[("t.json", text)], "{}"));
    assert!(found[0].ends_with("so parameter now has no value: --set now=…"), "{found:?}");
    assert_eq!(only(&project(&[("t.json", text)], "{now: 'noon'}")).definition, json("{at: 'noon'}"));
}

#[test]
fn variables_cannot_exhaust_the_memory_or_the_stack() {
    for (count, step, expected) in
        [(30, "[concat(PREVIOUS, PREVIOUS)]", "16 MiB"), (2000, "[PREVIOUS]", "levels deep")]
    {
        let variables: Vec<_> = (0..count)
            .map(|n| format!("v{}: \"{}\"", n + 1, step.replace("PREVIOUS", &format!("variables('v{n}')"))))
            .collect();
        let text = TEMPLATE
            .replace("cycle:", &format!("v0: 'a', {}, cycle:", variables.join(",")))
            .replace("INPUTS", &format!("\"[variables('v{count}')]\""));
        let found = problems(&project(&[("t.json", &text)], "{limit: 1, key: 'k'}"));
        assert!(found[0].contains(expected), "{found:?}");
    }
}

/// Replaces the value with this number, counted in the order of the text.
fn replace_nth(value: &Value, remaining: &mut i32, new: &Value) -> Value {
    *remaining -= 1;
    match value {
        _ if *remaining == -1 => new.clone(),
        Value::Array(items) => items.iter().map(|item| replace_nth(item, remaining, new)).collect(),
        Value::Object(object) => {
            Value::object(object.iter().map(|(key, item)| (key, replace_nth(item, remaining, new))))
        }
        _ => value.clone(),
    }
}

proptest! {
    #[test]
    fn a_damaged_template_gives_a_workflow_or_a_problem(
        mut place in 0..45,
        new in r#"null|1|\[\]|\{\}|"\[?é?\]?"|"\[(format|resourceId|padLeft|uri|tryGet|union|variables)\(('[a./{}0:é]{0,5}',|-?[0-9],){0,3}'login'\)\]""#,
    ) {
        let text = replace_nth(&json(&TEMPLATE.replace("INPUTS", "1")), &mut place, &json(&new)).to_json();
        let project = project(&[("t.json", &text)], "{limit: 1, key: 'k'}");
        prop_assert!(!project.workflows.is_empty() || !project.problems.is_empty());
    }
}

#[test]
fn access_control_becomes_part_of_the_definition() {
    let rules = "{triggers: {allowedCallerIpAddresses: []}}";
    let field = format!("accessControl: {rules}");
    let resource = format!(
        "{{type: 'Microsoft.Logic/workflows', name: 'w', properties: {{{field}, definition: {{}}}}}}"
    );
    let (template, bare) = (format!("{{resources: [{resource}]}}"), format!("{{{field}, triggers: {{}}}}"));
    let inside = format!("{{accessControl: {{}}, definition: {bare}}}");
    for text in [resource, template, bare, inside] {
        let read = project(&[("w.json", &text)], "{}");
        assert_eq!(only(&read).definition[ACCESS_CONTROL], json(rules), "{text}");
        assert_eq!(read.ignored, [""; 0]);
    }
    let empty = project(&[("w.json", "{accessControl: {}, definition: {}}")], "{}");
    assert_eq!(only(&empty).definition, json("{}"));
}

#[test]
fn access_control_needs_no_parameter_and_gets_no_secret() {
    let template = r#"{
        parameters: {office: {type: 'string'}, missing: {type: 'string'}, key: {type: 'securestring'}},
        resources: [{type: 'Microsoft.Logic/workflows', name: 'w', properties: {definition: {}, accessControl: {
            triggers: {allowedCallerIpAddresses: ["[parameters('office')]", "[parameters('missing')]", "[parameters('key')]"]},
            actions: {copy: [{name: 'allowedCallerIpAddresses', count: 1, input: "[parameters('missing')]"}]},
            contents: {copy: [{name: 'allowedCallerIpAddresses', count: 1, input: "[parameters('office')]"}]}
        }}}]}"#;
    let expected = r#"{
        triggers: {allowedCallerIpAddresses: ['10.0.0.0/8', "[parameters('missing')]", "[parameters('key')]"]},
        actions: '[copy]', contents: {allowedCallerIpAddresses: ['10.0.0.0/8']}}"#;
    let read = project(&[("t.json", template)], "{office: '10.0.0.0/8', key: '10.1.2.3'}");
    assert_eq!(only(&read).definition[ACCESS_CONTROL], json(expected));
}

#[test]
fn the_unenforced_parts_of_access_control_are_named() {
    let ignored = |rules: &str| ignored_access_control("w", &json(&format!("{{accessControl: {rules}}}")));
    let harmless = "{triggers: {allowedCallerIpAddresses: [], sasAuthenticationPolicy: {state: 'Enabled'}, \
                    openAuthenticationPolicies: {policies: {}}}, workflowManagement: null}";
    assert_eq!(ignored(harmless), None);
    for (rules, part) in [
        ("{triggers: {sasAuthenticationPolicy: {state: 'Disabled'}}}", "triggers.sasAuthenticationPolicy"),
        (
            "{triggers: {openAuthenticationPolicies: {policies: {p: {type: 'AAD'}}}}}",
            "triggers.openAuthenticationPolicies",
        ),
        (
            "{workflowManagement: {allowedCallerIpAddresses: []}}",
            "workflowManagement.allowedCallerIpAddresses",
        ),
        ("{allowedCallerIpAddresses: []}", "allowedCallerIpAddresses"),
    ] {
        assert_eq!(ignored(rules), Some(format!("accessControl of w: the hub doesn't enforce {part}")));
    }
}
