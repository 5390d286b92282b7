services:
  main:
    environment: [OVERRIDDEN=second]
    working_dir: /app
