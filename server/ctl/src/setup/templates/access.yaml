# The cluster's users, roles and limits. Edit them here, and run `quoratectl access apply` on this
# file. A user without a password logs in with a certificate from `quoratectl cert add DIR NAME`.
authentication: true
roles:
  - name: app
    permissions:
      - {access: readwrite, prefix: /app/}
users:
  - {name: root, roles: [root]}
  - {name: backup, roles: [root]}
  - {name: app, roles: [app]}
