name: Bug report
description: A wrong result, an error that should not happen, or a job that hangs
body:
  - type: markdown
    attributes:
      value: Search docs/troubleshooting.md for your message first. For a vulnerability, see SECURITY.md.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
    validations:
      required: true
  - type: textarea
    id: program
    attributes:
      label: A small program, and the command that starts it
      description: With AutoSGD, add the line that it printed after "To repeat this run".
      render: python
    validations:
      required: true
  - type: textarea
    id: output
    attributes:
      label: Output
      description: After a failure, `localsgd run` names a file with all tracebacks. Remove anything private.
      render: text
  - type: textarea
    id: info
    attributes:
      label: Output of `localsgd info`
      description: With several machines, also that of `localsgd info --hosts a,b`.
      render: text
    validations:
      required: true
