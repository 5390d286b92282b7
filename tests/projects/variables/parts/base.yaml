services:
  base: {command: sleep 1d, init: true, env_file: part.env}
