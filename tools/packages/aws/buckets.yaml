# The buckets, gateway endpoints and IAM role of one Sakia cluster. See docs/operations/aws.md.
#
# This template has been checked with cfn-lint, but has never been deployed.
#
# The bucket policies deny access to objects except through the endpoints, so that a route through a NAT gateway fails
# instead of being billed. They deny no administrative action, so an administrator can change them from anywhere.
AWSTemplateFormatVersion: "2010-09-09"
Description: The buckets, gateway endpoints and IAM role of a Sakia cluster

Parameters:
  VpcId:
    Type: AWS::EC2::VPC::Id
    Description: The VPC of the brokers
  RouteTableIds:
    Type: CommaDelimitedList
    Description: The route tables of all subnets that have brokers
  ZoneId1:
    Type: String
    Description: The ID of a zone with S3 Express One Zone, such as use1-az4
    AllowedPattern: "[a-z0-9]+-az[0-9]+"
  ZoneId2:
    Type: String
    Description: The ID of a second such zone
    AllowedPattern: "[a-z0-9]+-az[0-9]+"
  ZoneId3:
    Type: String
    Description: The ID of a third such zone, if the region has one
    AllowedPattern: "([a-z0-9]+-az[0-9]+)?"
    Default: ""
  ExistingS3EndpointId:
    Type: String
    Description: The gateway endpoint for S3, if the route tables already have one
    AllowedPattern: "(vpce-[0-9a-f]+)?"
    Default: ""
  ExistingExpressEndpointId:
    Type: String
    Description: The gateway endpoint for S3 Express One Zone, if the route tables already have one
    AllowedPattern: "(vpce-[0-9a-f]+)?"
    Default: ""

Conditions:
  HasThirdZone: !Not [!Equals [!Ref ZoneId3, ""]]
  NeedsS3Endpoint: !Equals [!Ref ExistingS3EndpointId, ""]
  NeedsExpressEndpoint: !Equals [!Ref ExistingExpressEndpointId, ""]

Resources:
  S3Endpoint:
    Type: AWS::EC2::VPCEndpoint
    Condition: NeedsS3Endpoint
    Properties:
      VpcEndpointType: Gateway
      ServiceName: !Sub com.amazonaws.${AWS::Region}.s3
      VpcId: !Ref VpcId
      RouteTableIds: !Ref RouteTableIds

  ExpressEndpoint:
    Type: AWS::EC2::VPCEndpoint
    Condition: NeedsExpressEndpoint
    Properties:
      VpcEndpointType: Gateway
      ServiceName: !Sub com.amazonaws.${AWS::Region}.s3express
      VpcId: !Ref VpcId
      RouteTableIds: !Ref RouteTableIds

  # It has neither versioning nor a lifecycle rule, because brokers delete their own objects.
  TieredBucket:
    Type: AWS::S3::Bucket
    DeletionPolicy: Retain
    UpdateReplacePolicy: Retain
    Properties:
      PublicAccessBlockConfiguration:
        BlockPublicAcls: true
        BlockPublicPolicy: true
        IgnorePublicAcls: true
        RestrictPublicBuckets: true

  TieredBucketPolicy:
    Type: AWS::S3::BucketPolicy
    Properties:
      Bucket: !Ref TieredBucket
      PolicyDocument:
        Version: "2012-10-17"
        Statement:
          - Sid: RequireGatewayEndpoint
            Effect: Deny
            Principal: "*"
            Action: ["s3:GetObject", "s3:PutObject", "s3:DeleteObject"]
            Resource: !Sub ${TieredBucket.Arn}/*
            Condition:
              StringNotEquals:
                aws:SourceVpce: !If [NeedsS3Endpoint, !Ref S3Endpoint, !Ref ExistingS3EndpointId]

  WalBucket1:
    Type: AWS::S3Express::DirectoryBucket
    DeletionPolicy: Retain
    UpdateReplacePolicy: Retain
    Properties:
      DataRedundancy: SingleAvailabilityZone
      LocationName: !Ref ZoneId1

  WalBucketPolicy1:
    Type: AWS::S3Express::BucketPolicy
    Properties:
      Bucket: !Ref WalBucket1
      PolicyDocument:
        Version: "2012-10-17"
        Statement:
          - Sid: RequireGatewayEndpoint
            Effect: Deny
            Principal: "*"
            Action: ["s3express:CreateSession"]
            Resource: !GetAtt WalBucket1.Arn
            Condition:
              StringNotEquals:
                aws:SourceVpce: !If [NeedsExpressEndpoint, !Ref ExpressEndpoint, !Ref ExistingExpressEndpointId]

  WalBucket2:
    Type: AWS::S3Express::DirectoryBucket
    DeletionPolicy: Retain
    UpdateReplacePolicy: Retain
    Properties:
      DataRedundancy: SingleAvailabilityZone
      LocationName: !Ref ZoneId2

  WalBucketPolicy2:
    Type: AWS::S3Express::BucketPolicy
    Properties:
      Bucket: !Ref WalBucket2
      PolicyDocument:
        Version: "2012-10-17"
        Statement:
          - Sid: RequireGatewayEndpoint
            Effect: Deny
            Principal: "*"
            Action: ["s3express:CreateSession"]
            Resource: !GetAtt WalBucket2.Arn
            Condition:
              StringNotEquals:
                aws:SourceVpce: !If [NeedsExpressEndpoint, !Ref ExpressEndpoint, !Ref ExistingExpressEndpointId]

  WalBucket3:
    Type: AWS::S3Express::DirectoryBucket
    Condition: HasThirdZone
    DeletionPolicy: Retain
    UpdateReplacePolicy: Retain
    Properties:
      DataRedundancy: SingleAvailabilityZone
      LocationName: !Ref ZoneId3

  WalBucketPolicy3:
    Type: AWS::S3Express::BucketPolicy
    Condition: HasThirdZone
    Properties:
      Bucket: !Ref WalBucket3
      PolicyDocument:
        Version: "2012-10-17"
        Statement:
          - Sid: RequireGatewayEndpoint
            Effect: Deny
            Principal: "*"
            Action: ["s3express:CreateSession"]
            Resource: !GetAtt WalBucket3.Arn
            Condition:
              StringNotEquals:
                aws:SourceVpce: !If [NeedsExpressEndpoint, !Ref ExpressEndpoint, !Ref ExistingExpressEndpointId]

  BrokerRole:
    Type: AWS::IAM::Role
    Properties:
      AssumeRolePolicyDocument:
        Version: "2012-10-17"
        Statement:
          - Effect: Allow
            Principal:
              Service: ec2.amazonaws.com
            Action: sts:AssumeRole
      Policies:
        - PolicyName: buckets
          PolicyDocument:
            Version: "2012-10-17"
            Statement:
              - Effect: Allow
                Action: ["s3:GetObject", "s3:PutObject", "s3:DeleteObject"]
                Resource: !Sub ${TieredBucket.Arn}/*
              - Effect: Allow
                Action: ["s3:ListBucket"]
                Resource: !GetAtt TieredBucket.Arn
              - Effect: Allow
                Action: ["s3express:CreateSession"]
                Resource:
                  - !GetAtt WalBucket1.Arn
                  - !GetAtt WalBucket2.Arn
                  - !If [HasThirdZone, !GetAtt WalBucket3.Arn, !Ref "AWS::NoValue"]

  BrokerInstanceProfile:
    Type: AWS::IAM::InstanceProfile
    Properties:
      Roles: [!Ref BrokerRole]

Outputs:
  WalUrl:
    Description: The value of remote.wal.storage.url
    Value: !Join
      - ""
      - - !Sub ${ZoneId1}=s3://${WalBucket1}/wal?region=${AWS::Region}
        - !Sub ",${ZoneId2}=s3://${WalBucket2}/wal?region=${AWS::Region}"
        - !If [HasThirdZone, !Sub ",${ZoneId3}=s3://${WalBucket3}/wal?region=${AWS::Region}", ""]
  TieredUrl:
    Description: The value of remote.log.storage.url
    Value: !Sub s3://${TieredBucket}/tier?region=${AWS::Region}
  InstanceProfile:
    Description: The instance profile of the brokers
    Value: !Ref BrokerInstanceProfile
